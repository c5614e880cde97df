"""Handlers that read records and offsets, and the fetches that wait."""

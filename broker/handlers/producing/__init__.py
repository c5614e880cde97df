"""Handlers that append records: admit a request, append its batches, and respond."""

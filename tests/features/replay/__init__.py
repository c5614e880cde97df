"""Replay as records, tables and files."""

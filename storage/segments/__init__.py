"""Segment files with their indexes and checksums."""

"""Tiered storage on a partition's leader: reading the history, and deleting local segments."""

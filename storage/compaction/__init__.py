"""Log compaction: keeping only the latest record of each key."""

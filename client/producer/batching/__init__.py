"""Collect records into batches, within the limit of `buffer_memory`."""

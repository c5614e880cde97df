"""Durable metadata of partitions and of the data directory."""

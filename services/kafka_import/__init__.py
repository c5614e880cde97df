"""Copying topics and group offsets from another system into ringlog, with the same offsets."""

"""Runs whose results are stored exactly once."""

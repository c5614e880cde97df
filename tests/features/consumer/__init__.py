"""Fetching, polling and running handlers."""

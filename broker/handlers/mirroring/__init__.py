"""Handlers for a mirror, and those that respect this site's role in its pair."""

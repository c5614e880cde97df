"""Deliver records again: when a retry is due, in which order, and how it is read."""

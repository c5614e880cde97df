"""Shared mode: lease records to the members that wait for them."""

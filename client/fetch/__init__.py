"""Fetching records from partition leaders."""

"""Tests of the topics that belong to another topic or to ringlog."""

"""Tests that run the examples of the manual, and compare what they print."""

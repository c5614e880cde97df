"""Tests of scheduled delivery."""

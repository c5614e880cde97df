"""Tests of the pub/sub layer."""

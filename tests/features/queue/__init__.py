"""Tests of the queue API."""

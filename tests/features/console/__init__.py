"""Tests of the web console and `ringlog top`."""

"""Tests that run the commands and settings of the files in deploy/ as local processes."""

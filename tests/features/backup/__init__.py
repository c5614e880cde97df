"""Tests of the backup and the restore."""

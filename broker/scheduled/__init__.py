"""Scheduled delivery: records that wait in a companion topic until they are due."""

"""What users of other systems suffer from, shown not to happen here: docs/testing.md."""

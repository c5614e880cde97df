"""The scenarios that measure one feature beside the main jobs."""

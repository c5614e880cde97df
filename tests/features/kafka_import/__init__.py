"""`ringlog import kafka`."""

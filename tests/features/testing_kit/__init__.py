"""`ringlog.testing` and the pytest plugin."""

"""Benchmarks that compare ringlog's own ways of doing one job."""

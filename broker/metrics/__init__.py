"""The metrics listener: Prometheus metrics and health checks over HTTP."""

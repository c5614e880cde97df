"""Primitives that all clients share: configuration, timers, backoff and futures."""

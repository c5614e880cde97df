"""Threads, timers and process setup of the broker."""

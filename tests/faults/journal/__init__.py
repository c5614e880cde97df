"""The shared journal, and recovery after a crash."""

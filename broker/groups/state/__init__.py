"""Replicated state of consumer groups. This package does no I/O."""

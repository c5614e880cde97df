"""Verification and repair of stored logs."""

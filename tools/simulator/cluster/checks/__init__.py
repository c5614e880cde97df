"""Checks of a simulated cluster's replicas, disks and progress."""

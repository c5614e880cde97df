"""Simulation of a single Raft group."""

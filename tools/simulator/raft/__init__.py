"""Simulation of a few Raft groups on a few nodes, without the rest of the broker."""

"""Simulation of a whole cluster with its clients."""

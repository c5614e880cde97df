"""Deterministic simulators that run the production code under injected faults.

`raft` simulates the replicas of a few partitions, and `cluster` simulates whole brokers and
clients. They share the scheduler, the clock, the `Violation` exception and the simulated disk. Each
has its own network: `raft` loses, duplicates and reorders single messages, while `cluster` models
TCP connections.

A seed determines the whole run, so every failure can be reproduced.
"""

"""The registry of cluster metadata: topics, brokers and replica assignments.

A cluster stores the registry in ZooKeeper, and a standalone broker stores it in a file.
"""

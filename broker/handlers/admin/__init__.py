"""Handlers that inspect or change topics, replicas, users and the cluster."""

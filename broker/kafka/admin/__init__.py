"""Kafka's administrative calls about access, replicas and settings."""

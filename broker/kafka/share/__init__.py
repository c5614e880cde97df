"""Kafka's share groups (KIP-932), translated to groups in `shared` mode."""

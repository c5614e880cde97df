"""Broker-to-broker traffic: gossip and the Raft transport."""

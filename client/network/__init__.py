"""Connections to brokers, metadata and request routing."""

"""Tests of the listener for Kafka clients."""

"""Membership, rebalances, offsets and acks."""

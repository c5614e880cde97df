"""Transactions: their steps, their coordinator, and the sender that waits for it."""

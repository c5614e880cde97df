"""Transactions: their coordinator, and the partitions and groups that take part in them."""

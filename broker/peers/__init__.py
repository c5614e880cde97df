"""Traffic between brokers."""

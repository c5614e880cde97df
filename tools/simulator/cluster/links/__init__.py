"""The simulated network between brokers and clients."""

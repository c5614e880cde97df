"""The commands that examine or test brokers and their data."""

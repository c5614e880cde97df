"""The cluster simulation with a tiered topic, the backup and an object store."""

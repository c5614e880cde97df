"""The shared journal, in which the small appends of all partitions become durable together."""

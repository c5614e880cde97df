"""The consumer group coordinator: membership, acknowledgements, offsets and dead letters."""

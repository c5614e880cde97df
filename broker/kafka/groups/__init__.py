"""Consumer groups for Kafka clients, on the coordinator and the state of native groups."""

"""Kafka's requests and responses. `tools/generate_kafka_messages` writes these modules."""

"""The listener for Kafka's wire protocol, which translates Kafka requests to native ones."""

"""TLS, SASL logins and access checks for Kafka clients."""

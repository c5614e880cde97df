"""Assignment of replicas to brokers."""

"""`ringlog bench peers`: compare ringlog with Kafka, RabbitMQ, Redis Streams and NATS JetStream.

`brokers` lists the brokers and starts them. Each has a *driver*, which uses its usual Python
client. `contest` gives all drivers the same records in alternation. A driver module imports its
client library, so it is imported only when its broker starts.
"""

"""`BatchProducer` and `AsyncProducer`."""

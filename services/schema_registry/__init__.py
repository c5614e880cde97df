"""`ringlog schema-registry`: the REST API of a schema registry, with its state in a topic."""

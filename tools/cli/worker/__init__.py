"""`ringlog worker`, which runs a function for each record of a consumer group."""

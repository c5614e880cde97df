"""Read a bounded range of a topic, as records or as tables, without a group."""

"""The client listener: event loop, connections and request dispatch."""

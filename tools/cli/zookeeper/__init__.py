"""The parts of the `ringlog` command that connect to ZooKeeper itself."""

"""Start brokers and ZooKeeper as child processes."""

"""Join a group, keep the session alive, and follow the assignment of partitions."""

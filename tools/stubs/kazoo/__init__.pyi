"""Type stubs for the parts of kazoo that registry/zookeeper/ uses."""

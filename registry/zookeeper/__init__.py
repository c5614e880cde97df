"""The ZooKeeper backend of the registry."""

from ringlog._moved import forward_attributes

__getattr__ = forward_attributes(__name__)

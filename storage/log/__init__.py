"""The log of one partition: appends, reads, truncation, retention and recovery."""

from ringlog._moved import forward_attributes

__getattr__ = forward_attributes(__name__)

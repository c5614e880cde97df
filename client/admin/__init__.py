"""The admin API for topics, brokers, consumer groups and dead letters."""

from ringlog._moved import forward_attributes

__getattr__ = forward_attributes(__name__)

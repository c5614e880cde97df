"""The admin API."""

from ringlog._moved import forward_attributes

__getattr__ = forward_attributes(__name__)

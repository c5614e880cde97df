"""Compatibility with earlier releases: public API, data directories and the wire protocol."""

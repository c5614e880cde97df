"""The record batch format: encoding, decoding and compression."""

"""Tests of the schema registry and of Avro in the clients."""

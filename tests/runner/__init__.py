"""The parts of `tools/test` that are written in Python."""

"""Convert typed values to and from JSON."""

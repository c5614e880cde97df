"""Turn the bytes of each input format into rows."""

"""Send finished batches to their leaders, and retry them in order."""

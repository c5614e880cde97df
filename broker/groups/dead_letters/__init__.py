"""Copy the records that have failed for good to their dead-letter topics."""

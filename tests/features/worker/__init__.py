"""`ringlog worker`."""

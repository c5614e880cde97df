"""The partition replicas that this broker hosts."""

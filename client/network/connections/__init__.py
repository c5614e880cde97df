"""Find a reachable address, connect, shake hands, and watch what each connection carries."""

"""What a consumer does after a handler fails."""

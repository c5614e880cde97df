"""Dead letters, and redriving them."""

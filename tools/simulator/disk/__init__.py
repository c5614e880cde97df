"""A simulated disk that can lose, tear and corrupt writes."""

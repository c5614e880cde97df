"""Track the records in flight, send their acknowledgements, and time out unanswered records."""

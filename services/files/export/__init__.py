"""Write the records of a replay to a file."""

"""`ringlog produce` and `ringlog consume`, with their input and output formats."""

"""The list of problems, and safe restarts."""

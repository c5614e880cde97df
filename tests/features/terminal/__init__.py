"""Tests of the commands in a terminal and in a pipe: layout, dry runs, contexts and completion."""

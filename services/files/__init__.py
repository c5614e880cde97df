"""Import files into topics, and export topics to files. `tools.cli.records` has the commands."""

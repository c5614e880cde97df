"""`ringlog cluster` and its subcommands."""

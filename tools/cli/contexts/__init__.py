"""Named clusters for `--context`: their file, and the commands that manage it."""

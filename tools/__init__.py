"""The `ringlog` command, benchmarks, and other tools for operators and developers."""

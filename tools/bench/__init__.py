"""The benchmarks behind `ringlog bench`.

Most benchmarks compare ringlog with a *raw loop*: a minimal program that moves the same records
over the same sockets and files, without topics, retries or recovery. Each compared program is
called a *side*. docs/reference/benchmarks.md describes the method.

To add a scenario, write a function that measures in a `workdir.working_directory` and returns
`outcome.Grid`s or `comparison.Comparison`s. Give it a command with `scenario` in
`tools.cli.bench.scenarios`. For a table in the documentation, also add it to `report.run.STEPS`.
"""

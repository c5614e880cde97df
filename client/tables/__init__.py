"""Converts between tables and records, for `send_table`, `produce`, `replay_arrow` and `export`.

`column_types` has the JSON form of each Arrow type, in both directions.

- Into a topic: `frames` and `parquet` open a source, `slices` bounds its batches, and `arrow_rows`
  makes JSON of them.
- Out of a topic: `rows` parses values, and `text` writes them as CSV or JSON. For Arrow,
  `inference` finds the type of each column, and `arrays` converts values to it.

All modules but `cell_types`, `rows` and `text` need the extra `arrow`.
"""

"""Keeps a Delta Lake table up to date with a topic. Needs the extra `delta`.

`exporter` reads the topic, `positions` decides where to go on, `columns` fits the values to the
table's schema, and `table` is the only module that calls deltalake.
"""

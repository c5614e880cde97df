"""What the commands show in a terminal. `layout` alone knows about widths and styles.

Scripts read the output in a pipe, which never changes. Nothing in this package is used for it,
except for options that had no earlier output.
"""

"""Generators of the reference pages in docs/.

`tools/generate_pages` writes the pages, and a test fails if one is out of date.
"""

"""The web console, built on the public admin and client API.

`clients` and `overview` need no web library, and `ringlog top` uses them too. The other modules
need the `console` extra.
"""

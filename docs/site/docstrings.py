"""A Griffe extension that adapts ringlog's docstrings to the site's API generator."""

import re

import griffe

RAISES = re.compile(r"^Raises:(?:\n .*)+", re.MULTILINE)
BARE_NAMES = re.compile(r"^(    \w[^:\n]*)\.$", re.MULTILINE)
CLIENT_METHOD = re.compile(r"(?<=See\s)`((?:Admin|BatchProducer|Consumer)\.[a-z]\w*)`")


class Docstrings(griffe.Extension):
    """Rewrites each docstring before it is parsed."""

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        """Keep errors that are listed without a description, which the parser would drop."""
        if obj.docstring:
            text = RAISES.sub(lambda found: BARE_NAMES.sub(r"\1:", found[0]), obj.docstring.value)
            # A search often finds the asyncio method, which only refers to the blocking one.
            text = CLIENT_METHOD.sub(r"[`\1`][ringlog.client.\1]", text)
            obj.docstring.value = text.replace("::\n\n", ":\n\n")  # Markdown needs no marker

"""The public import path of `ringlog.client.fetch.fetcher`."""

from typing import TYPE_CHECKING

from ringlog._moved import replace_module

if TYPE_CHECKING:
    from ringlog.client.fetch.fetcher import *  # noqa: F403  what replaces this module
else:
    replace_module(__name__)

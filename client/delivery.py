"""The public import path of `ringlog.client.producer.delivery`."""

from typing import TYPE_CHECKING

from ringlog._moved import replace_module

if TYPE_CHECKING:
    from ringlog.client.producer.delivery import *  # noqa: F403  what replaces this module
else:
    replace_module(__name__)

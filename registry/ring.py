"""The public import path of `ringlog.registry.placement.ring`."""

from typing import TYPE_CHECKING

from ringlog._moved import replace_module

if TYPE_CHECKING:
    from ringlog.registry.placement.ring import *  # noqa: F403  what replaces this module
else:
    replace_module(__name__)

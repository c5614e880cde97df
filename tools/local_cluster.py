"""The public import path of `ringlog.tools.launch.local_cluster`."""

from typing import TYPE_CHECKING

from ringlog._moved import replace_module

if TYPE_CHECKING:
    from ringlog.tools.launch.local_cluster import *  # noqa: F403  what replaces this module
else:
    replace_module(__name__)

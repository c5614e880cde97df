"""The public import path of `ringlog.tools.launch.broker_process`."""

from typing import TYPE_CHECKING

from ringlog._moved import replace_module

if TYPE_CHECKING:
    from ringlog.tools.launch.broker_process import *  # noqa: F403  what replaces this module
else:
    replace_module(__name__)

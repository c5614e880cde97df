"""The error for an invalid broker setting. Layers below the broker raise it too."""

from ringlog.client.errors import RinglogError


class ConfigError(RinglogError):
    """A setting is invalid. The message names the setting, its value and what is allowed."""

    code = "INVALID_SETTING"

"""Raises the feature level before a group stores a rate, which 0.13.0 would drop without a word."""

from ringlog.broker.groups.state.settings import Settings
from ringlog.broker.runtime.error_codes import broker_error
from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import Busy
from ringlog.registry.features import FEATURE_LEVEL
from ringlog.registry.interface import Registry


class LevelGate:
    """The registry blocks, so it is called on a worker while the client retries its request."""

    def __init__(self, runtime: Runtime, registry: Registry) -> None:
        self._runtime = runtime
        self._registry = registry
        self._is_raising = False
        self._error: Exception | None = None

    def check(self, settings: Settings) -> None:
        """Raise BrokerError unless these settings may be stored now."""
        if not settings.rate or self._registry.membership().feature_level >= FEATURE_LEVEL:
            return
        if (error := self._error) is not None:
            self._error = None
            raise broker_error(error)
        if not self._is_raising:
            self._is_raising = True
            require = self._registry.require_feature_level
            self._runtime.run(lambda: require("give a group a rate"), self._on_done)
        raise Busy("the feature level is being raised for a group's rate", hint="try again")

    def _on_done(self, _result: object, error: Exception | None) -> None:
        self._is_raising = False
        self._error = error

"""Raises the feature level before a group stores what the last release would drop."""

import logging

from ringlog.broker.runtime.interface import Runtime
from ringlog.client.errors import Busy
from ringlog.registry.features import FEATURE_LEVEL
from ringlog.registry.interface import Registry

_log = logging.getLogger(__name__)


class LevelGate:
    """The registry blocks, so it is called on a worker while the client retries its request."""

    def __init__(self, runtime: Runtime, registry: Registry) -> None:
        self._runtime = runtime
        self._registry = registry
        self._is_raising = False
        self._error: Exception | None = None

    def raise_level(self, action: str) -> bool:
        """Return True if new formats may be stored, or False if the level could not be raised.

        Raises:
            Busy: The level is being raised.
        """
        if self._registry.membership().feature_level >= FEATURE_LEVEL:
            return True
        if self._error is not None:
            _log.warning("%s", self._error)
            self._error = None
            return False
        if not self._is_raising:
            self._is_raising = True
            self._runtime.run(lambda: self._registry.require_feature_level(action), self._on_done)
        raise Busy(f"the feature level is being raised to {action}", hint="try again")

    def _on_done(self, _result: object, error: Exception | None) -> None:
        self._is_raising = False
        self._error = error

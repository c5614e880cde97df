"""Type stubs for the parts of kazoo.retry that registry/zookeeper/ uses."""

class KazooRetry:
    def __init__(
        self,
        max_tries: int = ...,
        delay: float = ...,
        backoff: float = ...,
        max_jitter: float = ...,
        max_delay: float = ...,
    ) -> None: ...

"""Look up offsets from the partition leaders and wait for the results.

A wait fails when it times out, when one of its partitions has an error, or when the consumer is
closed or belongs to the parent process.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from ringlog.client.errors import DeadlineExceeded, UnknownPartition
from ringlog.client.fetch.fetcher import Fetcher
from ringlog.client.fetch.io_driver import FetchAgent
from ringlog.client.fetch.partition_state import FetchState, FetchStatus
from ringlog.client.network.engine import monotonic_ms
from ringlog.client.network.operations import Operation, WaitUntil
from ringlog.client.runtime.config import check_number
from ringlog.storage.types import TopicPartition

MAX_PARTITION = 2**31 - 1

CheckOpen = Callable[[], None]
"""A function that raises an error if the consumer can no longer be used."""


def unknown_topics(partitions: Collection[TopicPartition], counts: Mapping[str, int]) -> list[str]:
    """Return the topics that `counts` lacks or lists with too few partitions.

    Raises:
        InvalidArgument: A partition number is invalid.
    """
    for topic, number in partitions:
        check_number(f"partition of topic {topic!r}", number, 0, MAX_PARTITION)
    return sorted({topic for topic, number in partitions if number >= counts.get(topic, 0)})


def check_partitions_exist(
    partitions: Collection[TopicPartition], counts: Mapping[str, int]
) -> None:
    """Raise `UnknownPartition` if a partition is beyond its topic's partition count."""
    for partition in partitions:
        count = counts.get(partition.topic, 0)
        if partition.partition >= count:
            raise UnknownPartition(
                f"{partition} does not exist: the topic has {count} partitions",
                hint="partitions are numbered from 0",
            )


def find_offsets(
    agent: FetchAgent,
    targets: Mapping[TopicPartition, int],
    timeout_ms: int,
    check_open: CheckOpen,
) -> Operation[dict[TopicPartition, int]]:
    """Look up the offset for `EARLIEST`, `LATEST` or a timestamp in each partition.

    The result is -1 for a partition that has no record at or after the timestamp.

    Raises:
        RinglogError: A broker returned an error, or the lookup timed out.
    """
    named = {TopicPartition(*partition): target for partition, target in targets.items()}
    finder = agent.fetcher.offset_finder(named)
    with agent.changed:
        agent.finders.append(finder)
    try:
        agent.wake()
        yield from await_positions(agent, finder, named, timeout_ms, check_open)
    finally:
        with agent.changed:
            agent.finders.remove(finder)
    return {partition: state.found for partition, state in finder.states.items()}


def await_positions(
    agent: FetchAgent,
    fetcher: Fetcher,
    partitions: Iterable[TopicPartition],
    timeout_ms: int,
    check_open: CheckOpen,
    *,
    leave_errors: bool = False,
) -> Operation[None]:
    """Wait until each of these partitions has a position, has halted or is no longer assigned.

    With `leave_errors`, a partition's error does not fail the wait and is left for `poll` to raise.

    Raises:
        DeadlineExceeded: The wait timed out.
        RinglogError: `check_open` raised an error, or a partition has failed.
    """
    until_ms = monotonic_ms() + timeout_ms
    with agent.changed:
        while True:
            check_open()
            states = [fetcher.states[name] for name in partitions if name in fetcher.states]
            for state in states:
                if (
                    state.status is FetchStatus.HALTED
                    and state.error is not None
                    and not leave_errors
                ):
                    error, state.error = state.error, None
                    raise error
            waiting = [state for state in states if state.status is FetchStatus.RESOLVING]
            if not waiting:
                return
            if monotonic_ms() >= until_ms:
                raise _no_position(waiting[0], timeout_ms, is_own=fetcher is agent.fetcher)
            yield WaitUntil(until_ms)


def _no_position(state: FetchState, waited_ms: int, *, is_own: bool) -> DeadlineExceeded:
    """Build the timeout error for the consumer's own position (`is_own`) or an offset query."""
    why = (
        state.current_error.cause
        if state.current_error is not None
        else "no response from the broker"
    )
    if not is_own:
        return DeadlineExceeded(
            f"the offsets of {state.partition} are not known after {waited_ms} ms: {why}",
            hint=(state.current_error and state.current_error.hint)
            or "retry, or raise request_timeout_ms",
        )
    return DeadlineExceeded(
        f"the position in {state.partition} is not known after {waited_ms} ms: {why}",
        hint="the lookup continues in the background; poll again, or raise request_timeout_ms",
    )

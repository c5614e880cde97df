"""Tests for identifying the broker and the incarnation behind a connection."""

import pytest

from ringlog.broker.peers import gossip
from ringlog.broker.peers.gossip import MAX_CONNECTIONS, Incarnations, Senders, check_directory
from ringlog.broker.peers.messages import Hello, Refusal, RefusedMessage, Resend
from ringlog.registry.model import BrokerInfo


def hello(broker_id: int = 2, boot_id: str = "boot-1", cluster_id: str = "cluster") -> Hello:
    return Hello(cluster_id, broker_id, boot_id, "directory")


def info(boot_id: str = "boot-1", directory_id: str = "directory") -> BrokerInfo:
    return BrokerInfo(2, "", boot_id=boot_id, directory_id=directory_id)


@pytest.fixture
def speakers() -> Senders:
    return Senders("cluster", 1)


def refusal_of(speakers: Senders, connection: bytes, message: Hello | Resend) -> Refusal:
    with pytest.raises(RefusedMessage) as caught:
        speakers.identify(connection, message)
    return caught.value.refusal


def test_hello_identifies_its_connection(speakers: Senders) -> None:
    assert refusal_of(speakers, b"a", Resend(1)) is Refusal.BEFORE_HELLO
    assert speakers.describe(b"a") == "from an unknown sender"
    assert speakers.identify(b"a", hello()) == hello()
    assert speakers.identify(b"a", Resend(1)) == hello()
    assert speakers.describe(b"a") == "from broker 2"
    assert refusal_of(speakers, b"b", Resend(1)) is Refusal.BEFORE_HELLO


@pytest.mark.parametrize(
    ("message", "refusal"),
    [
        (hello(cluster_id="other"), Refusal.OTHER_CLUSTER),
        (hello(broker_id=1), Refusal.OWN_ID),
    ],
)
def test_rejected_hello_clears_the_previous_identity(
    speakers: Senders, message: Hello, refusal: Refusal
) -> None:
    speakers.identify(b"a", hello())
    assert refusal_of(speakers, b"a", message) is refusal
    assert refusal_of(speakers, b"a", Resend(1)) is Refusal.BEFORE_HELLO


def test_least_recently_active_connections_are_forgotten(speakers: Senders) -> None:
    for number in range(MAX_CONNECTIONS):
        speakers.identify(number.to_bytes(4, "big"), hello())
    first, second = (number.to_bytes(4, "big") for number in (0, 1))
    speakers.identify(first, Resend(1))
    speakers.identify(b"new", hello())
    speakers.identify(first, Resend(1))
    assert refusal_of(speakers, second, Resend(1)) is Refusal.BEFORE_HELLO
    assert len(speakers._hellos) == MAX_CONNECTIONS


def test_data_directory_must_match_the_registry_if_it_lists_one() -> None:
    check_directory(hello(), info())
    check_directory(hello(), info(directory_id=""))
    with pytest.raises(RefusedMessage) as caught:
        check_directory(hello(), info(directory_id="other"))
    assert caught.value.refusal is Refusal.OTHER_DIRECTORY


def take(
    runs: Incarnations,
    boot_id: str,
    *,
    is_hello: bool = True,
    silent: bool = False,
    listed: str = "",
) -> bool | None:
    """Return whether the incarnation took over, or None if it was rejected."""
    try:
        return runs.take_over(
            hello(boot_id=boot_id), info(listed), is_hello=is_hello, silent=silent
        )
    except RefusedMessage:
        return None


def test_replaced_incarnation_is_rejected_as_other_boot() -> None:
    runs = Incarnations()
    take(runs, "boot-1")
    with pytest.raises(RefusedMessage) as caught:
        runs.take_over(hello(boot_id="boot-0"), info(), is_hello=False, silent=False)
    assert caught.value.refusal is Refusal.OTHER_BOOT


def test_first_incarnation_is_accepted_and_stays_current() -> None:
    runs = Incarnations()
    assert runs.current == ""
    assert take(runs, "boot-1", is_hello=False) is True
    assert take(runs, "boot-1") is False
    assert take(runs, "boot-1", is_hello=False) is False
    assert runs.current == "boot-1"


def test_new_incarnation_takes_over_with_a_hello_despite_a_stale_registry() -> None:
    runs = Incarnations()
    take(runs, "boot-1")
    assert take(runs, "boot-2", is_hello=False, listed="boot-1") is None
    assert take(runs, "boot-2", listed="boot-1") is True
    assert runs.current == "boot-2"


def test_earlier_incarnation_cannot_return() -> None:
    runs = Incarnations()
    take(runs, "boot-1")
    take(runs, "boot-2")
    assert take(runs, "boot-1") is None
    assert take(runs, "boot-1", is_hello=False) is None
    assert runs.current == "boot-2"


def test_earlier_incarnation_returns_if_registered_or_the_current_one_is_silent() -> None:
    runs = Incarnations()
    take(runs, "boot-2")
    take(runs, "boot-1")  # this Hello arrives late
    assert take(runs, "boot-2", is_hello=False, listed="boot-2") is True
    assert take(runs, "boot-1", is_hello=False, silent=True) is True


def test_old_incarnations_are_forgotten() -> None:
    runs = Incarnations()
    for number in range(gossip.MAX_INCARNATIONS + 1):
        take(runs, f"boot-{number}")
    assert take(runs, "boot-1") is None
    assert take(runs, "boot-0") is True


def test_two_alternating_incarnations_do_not_evict_an_old_one_from_the_history() -> None:
    runs = Incarnations()
    for boot_id in ["old", *["a", "b"] * gossip.MAX_INCARNATIONS]:
        assert runs.take_over(hello(boot_id=boot_id), info(), is_hello=True, silent=True)
    with pytest.raises(RefusedMessage):
        runs.take_over(hello(boot_id="old"), info(), is_hello=True, silent=False)

"""Tests for the broker registration state machine and its timers."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ringlog.registry.model import BrokerInfo
from ringlog.registry.zookeeper.registration import NEVER, Action, Phase, Registration

ME = BrokerInfo(1, "here:1", boot_id="boot", directory_id="directory")
SESSION, OLD_SESSION = 0x77, 0x66
DEAD_SELF = msgspec.structs.replace(ME, boot_id="before")
OTHER = msgspec.structs.replace(
    ME, endpoint="there:1", boot_id="theirs", directory_id="their directory"
)
SESSION_MS = 6000


def machine() -> Registration:
    return Registration(ME, session_timeout_ms=SESSION_MS)


def see(
    made: Registration,
    node: BrokerInfo | None,
    owner: int,
    at_ms: int = 1000,
    *,
    is_later: bool = False,
) -> Action:
    return made.on_seen(node, owner=owner, session=SESSION, sent_ms=at_ms, is_later=is_later)


@pytest.mark.parametrize(
    ("node", "owner", "do", "phase"),
    [
        (None, 0, Action.CREATE, Phase.UNREGISTERED),
        (ME, SESSION, Action.NOTHING, Phase.REGISTERED),
        (ME, OLD_SESSION, Action.WAIT, Phase.WAITING),
        (ME, 0, Action.WAIT, Phase.WAITING),
        (DEAD_SELF, OLD_SESSION, Action.WAIT, Phase.WAITING),
        (DEAD_SELF, SESSION, Action.WAIT, Phase.WAITING),
        (OTHER, OLD_SESSION, Action.REFUSE, Phase.REFUSED),
        (OTHER, SESSION, Action.REFUSE, Phase.REFUSED),
    ],
)
def test_existing_znode_determines_phase_and_action(
    node: BrokerInfo | None, owner: int, do: Action, phase: Phase
) -> None:
    made = machine()
    assert see(made, node, owner) is do
    assert made.phase is phase
    assert bool(made.problem) is (phase in {Phase.WAITING, Phase.REFUSED})


def test_registered_until_two_thirds_of_the_session_after_the_last_answered_request() -> None:
    made = machine()
    assert made.next_deadline_ms() == NEVER
    made.on_created(sent_ms=1000)
    assert made.is_registered
    assert made.next_deadline_ms() == 5000
    made.on_round_trip(3000)
    made.on_round_trip(2000)  # an out-of-order response
    assert made.next_deadline_ms() == 7000
    assert not made.on_deadline(6999)
    assert made.is_registered
    assert made.on_deadline(7000)
    assert made.phase is Phase.EXPIRED
    assert not made.on_deadline(8000)  # reported only once
    assert made.next_deadline_ms() == NEVER


def test_shorter_negotiated_session_shortens_the_timer() -> None:
    made = machine()
    made.on_session(3000)
    made.on_created(sent_ms=1000)
    assert made.next_deadline_ms() == 3000


def phase_of(made: Registration) -> Phase:
    return made.phase


def test_session_loss_only_affects_a_registered_broker() -> None:
    made = machine()
    made.on_session_lost()
    assert phase_of(made) is Phase.UNREGISTERED
    made.on_created(sent_ms=1)
    made.on_session_lost()
    assert phase_of(made) is Phase.EXPIRED
    assert see(made, None, 0) is Action.CREATE
    made.on_created(sent_ms=2)
    made.on_left()
    assert phase_of(made) is Phase.UNREGISTERED


def test_wait_for_the_previous_session_times_out() -> None:
    made = machine()
    assert made.longest_wait_ms == 14_000
    for now_ms in range(1000, 15_000, 1000):
        assert see(made, DEAD_SELF, OLD_SESSION, now_ms) is Action.WAIT
    assert see(made, DEAD_SELF, OLD_SESSION, 15_000) is Action.REFUSE
    assert made.phase is Phase.REFUSED
    assert "in use twice" in made.problem
    assert made.has_duplicate_process  # another process is using the data directory
    assert see(made, None, 0, 16_000) is Action.CREATE  # the znode finally expired
    made.on_created(sent_ms=16_000)
    assert made.is_registered
    assert not made.problem
    assert not made.has_duplicate_process


def test_wait_restarts_after_a_zookeeper_outage() -> None:
    made = machine()
    for now_ms in (*range(1000, 10_000, 1000), *range(20_000, 34_000, 1000)):
        assert see(made, DEAD_SELF, OLD_SESSION, now_ms) is Action.WAIT
    assert see(made, DEAD_SELF, OLD_SESSION, 34_000) is Action.REFUSE


def test_earlier_session_of_this_process_is_not_a_duplicate_broker() -> None:
    made = machine()
    mine = msgspec.structs.replace(DEAD_SELF, boot_id=ME.boot_id)
    for now_ms in range(1000, 15_000, 1000):
        see(made, mine, OLD_SESSION, now_ms)
    assert "no action is needed" in made.hint
    assert see(made, mine, OLD_SESSION, 15_000) is Action.REFUSE
    assert not made.has_duplicate_process


def test_later_process_is_refused_without_waiting() -> None:
    made = machine()
    made.on_created(sent_ms=1000)
    made.on_session_lost()
    duplicate = msgspec.structs.replace(ME, boot_id="after", endpoint="twin:1")
    assert see(made, duplicate, OLD_SESSION, 2000, is_later=True) is Action.REFUSE
    assert made.has_duplicate_process
    assert "at twin:1, by a process that registered later" in made.problem
    assert "stop one of the two" in made.hint


def test_later_session_of_this_process_is_waited_for() -> None:
    made = machine()
    assert see(made, ME, OLD_SESSION, 1000, is_later=True) is Action.WAIT
    assert not made.has_duplicate_process


def test_second_wait_gets_a_fresh_timeout() -> None:
    made = machine()
    see(made, DEAD_SELF, OLD_SESSION, 1000)
    see(made, None, 0, 2000)
    made.on_created(sent_ms=2000)
    assert see(made, DEAD_SELF, OLD_SESSION, 100_000) is Action.WAIT


def test_error_names_the_broker_that_has_the_id() -> None:
    made = machine()
    see(made, OTHER, OLD_SESSION)
    assert made.problem == (
        "broker id 1 is taken by the live broker at there:1 (data directory their directory)"
    )


WIPED_SELF = msgspec.structs.replace(OTHER, endpoint=ME.endpoint)


def test_previous_broker_at_the_bound_addresses_is_waited_for() -> None:
    made = Registration(ME, session_timeout_ms=SESSION_MS, has_bound=True)
    assert see(made, WIPED_SELF, OLD_SESSION, 1000) is Action.WAIT
    assert phase_of(made) is Phase.WAITING
    assert "earlier run of broker 1 is still registered" in made.problem
    assert "another data directory (their directory)" in made.problem
    assert made.hint == "no action is needed; this takes at most 14 s"
    assert see(made, WIPED_SELF, OLD_SESSION, 14_999) is Action.WAIT
    assert see(made, None, 0, 15_000) is Action.CREATE


def test_wait_for_a_broker_at_the_bound_addresses_times_out() -> None:
    made = Registration(ME, session_timeout_ms=SESSION_MS, has_bound=True)
    for now_ms in range(1000, 15_000, 1000):
        assert see(made, WIPED_SELF, OLD_SESSION, now_ms) is Action.WAIT
    assert see(made, WIPED_SELF, OLD_SESSION, 15_000) is Action.REFUSE
    assert made.phase is Phase.REFUSED
    assert made.problem.startswith("broker id 1 is taken by the live broker at here:1 ")
    assert made.hint.startswith("give each broker its own")
    assert not made.has_duplicate_process


@pytest.mark.parametrize(
    ("has_bound", "is_later", "node"),
    [
        (False, False, WIPED_SELF),  # the address may belong to another machine
        (True, True, WIPED_SELF),  # registered later, so not a predecessor
        (True, False, OTHER),
        (True, False, msgspec.structs.replace(WIPED_SELF, peer_endpoint="there:2")),
    ],
)
def test_any_other_directory_is_refused_immediately(
    has_bound: bool, is_later: bool, node: BrokerInfo
) -> None:
    made = Registration(ME, session_timeout_ms=SESSION_MS, has_bound=has_bound)
    assert see(made, node, OLD_SESSION, is_later=is_later) is Action.REFUSE
    assert made.phase is Phase.REFUSED


def test_undecodable_znode_prevents_registration() -> None:
    made = machine()
    assert made.on_unreadable("znode x cannot be used: why", sent_ms=5) is Action.REFUSE
    assert made.phase is Phase.REFUSED
    assert made.problem.startswith("znode x cannot be used: why")


steps = st.one_of(
    st.tuples(
        st.just("seen"),
        st.sampled_from([None, ME, DEAD_SELF, OTHER]),
        st.sampled_from([SESSION, OLD_SESSION, 0]),
    ),
    st.tuples(st.sampled_from(["created", "lost", "left", "trip"])),
)


@given(st.lists(st.tuples(st.integers(0, 9000), steps)))
def test_local_registration_never_outlasts_the_zookeeper_session(
    history: list[tuple[int, tuple[object, ...]]],
) -> None:
    made = machine()
    now_ms = last_contact_ms = 0
    for pause_ms, step in history:
        now_ms += pause_ms
        made.on_deadline(now_ms)
        if made.is_registered:
            assert now_ms - last_contact_ms < SESSION_MS * 2 // 3
        match step:
            case ("seen", node, owner):
                assert node is None or isinstance(node, BrokerInfo)
                assert isinstance(owner, int)
                action = see(made, node, owner, now_ms)
                last_contact_ms = now_ms
                if node is not None:
                    assert made.is_registered == (node is ME and owner == SESSION)
                assert (action is Action.CREATE) == (node is None)
            case ("created",):
                made.on_created(sent_ms=now_ms)
                last_contact_ms = now_ms
            case ("trip",):
                made.on_round_trip(now_ms)
                last_contact_ms = now_ms
            case ("lost",):
                made.on_session_lost()
                assert not made.is_registered
            case ("left",):
                made.on_left()
                assert not made.is_registered
            case _:
                raise AssertionError(step)

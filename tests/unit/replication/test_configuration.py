"""Tests for configuration changes and the configuration history."""

from collections.abc import Callable

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration, ConfigurationHistory
from ringlog.storage.state.start_state import StartState

THREE = Configuration(("a", "b", "c"))


def test_member_is_replaced_by_add_promote_remove() -> None:
    added = THREE.with_learner("d")
    assert added == Configuration(("a", "b", "c"), ("d",))
    promoted = added.promoted("d")
    assert promoted == Configuration(("a", "b", "c", "d"))
    assert promoted.without("a") == Configuration(("b", "c", "d"))
    assert added.without("d") == THREE
    assert added.members == ("a", "b", "c", "d")


@pytest.mark.parametrize(
    ("step", "words"),
    [
        (lambda c: c.with_learner("a"), "already a member"),
        (lambda c: c.with_learner("d").with_learner("d"), "already a member"),
        (lambda c: c.promoted("a"), "not a learner"),
        (lambda c: c.without("x"), "not a member"),
        (lambda c: c.without("a").without("b").without("c"), "only voter"),
    ],
)
def test_invalid_step_is_rejected(
    step: Callable[[Configuration], Configuration], words: str
) -> None:
    with pytest.raises(ChangeRefused, match=words):
        step(THREE)


def test_configuration_round_trips() -> None:
    configuration = Configuration(("a", "b"), ("l",))
    assert Configuration.decode(configuration.encode()) == configuration
    start = StartState(configuration=("a",), learners=("b",))
    assert Configuration.at_base(start) == Configuration(("a",), ("b",))
    assert Configuration.at_base(None) == Configuration()


def test_configuration_applies_on_append_and_rolls_back_on_truncation() -> None:
    history = ConfigurationHistory(THREE)
    added = THREE.with_learner("d")
    history.append(4, added)
    assert (history.current, history.is_pending) == (added, True)
    history.truncate(5)
    assert history.current == added, "entry 4 stays"
    history.truncate(4)
    assert (history.current, history.is_pending) == (THREE, False)


def test_commit_drops_earlier_configurations() -> None:
    history = ConfigurationHistory(THREE)
    history.append(4, THREE.with_learner("d"))
    history.commit(4)
    kept = [history.is_pending]
    assert kept == [True], "entry 4 itself is not committed"
    history.commit(5)
    history.truncate(0)
    assert (history.is_pending, len(history.current.learners)) == (False, 1)
    assert history.current.learners == ("d",)


def test_voter_may_campaign_while_its_removal_is_uncommitted() -> None:
    history = ConfigurationHistory(THREE)
    history.append(4, THREE.without("a"))
    assert history.may_campaign("a")
    history.commit(5)
    assert not history.may_campaign("a")
    assert history.may_campaign("b")


def test_learner_may_campaign_only_once_its_promotion_is_appended() -> None:
    history = ConfigurationHistory(THREE.with_learner("d"))
    assert not history.may_campaign("d")
    history.append(4, history.current.promoted("d"))
    assert history.may_campaign("d")

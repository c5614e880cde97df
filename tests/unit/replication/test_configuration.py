"""Steps from one configuration to the next, and which one is in force."""

from collections.abc import Callable

import pytest

from ringlog.replication.configuration import ChangeRefused, Configuration, History
from ringlog.storage.state.start_state import StartState

THREE = Configuration(("a", "b", "c"))


def test_a_replacement_is_add_promote_remove() -> None:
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
        (lambda c: c.with_learner("a"), "member already"),
        (lambda c: c.with_learner("d").with_learner("d"), "member already"),
        (lambda c: c.promoted("a"), "no learner"),
        (lambda c: c.without("x"), "no member"),
        (lambda c: c.without("a").without("b").without("c"), "only voter"),
    ],
)
def test_a_step_that_leads_nowhere_is_refused(
    step: Callable[[Configuration], Configuration], words: str
) -> None:
    with pytest.raises(ChangeRefused, match=words):
        step(THREE)


def test_a_configuration_reads_back() -> None:
    configuration = Configuration(("a", "b"), ("l",))
    assert Configuration.decode(configuration.encode()) == configuration
    start = StartState(configuration=("a",), learners=("b",))
    assert Configuration.at_base(start) == Configuration(("a",), ("b",))
    assert Configuration.at_base(None) == Configuration()


def test_pitfall_20_the_last_one_appended_is_in_force_and_rolled_back_with_its_entry() -> None:
    history = History(THREE)
    added = THREE.with_learner("d")
    history.append(4, added)
    assert (history.current, history.is_pending) == (added, True)
    history.truncate(5)
    assert history.current == added, "entry 4 stays"
    history.truncate(4)
    assert (history.current, history.is_pending) == (THREE, False)


def test_one_that_is_committed_stays_and_the_ones_before_it_are_forgotten() -> None:
    history = History(THREE)
    history.append(4, THREE.with_learner("d"))
    history.commit(4)
    kept = [history.is_pending]
    assert kept == [True], "entry 4 itself is not committed"
    history.commit(5)
    history.truncate(0)
    assert (history.is_pending, len(history.current.learners)) == (False, 1)
    assert history.current.learners == ("d",)


def test_pitfall_22_who_an_uncommitted_entry_removes_may_still_campaign() -> None:
    history = History(THREE)
    history.append(4, THREE.without("a"))
    assert history.may_campaign("a")
    history.commit(5)
    assert not history.may_campaign("a")
    assert history.may_campaign("b")


def test_pitfall_19_a_learner_may_not_campaign_but_one_being_promoted_may() -> None:
    history = History(THREE.with_learner("d"))
    assert not history.may_campaign("d")
    history.append(4, history.current.promoted("d"))
    assert history.may_campaign("d")

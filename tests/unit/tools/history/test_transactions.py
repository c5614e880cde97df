"""The transaction checker names each anomaly, and accepts what is legal."""

import pytest

from ringlog.tools.history.transactions import TransactionHistory


def kinds(rows, values, finished, fenced=False):
    """`rows` has the outcome, the inputs and the outputs of each transaction."""
    history = TransactionHistory()
    for outcome, inputs, outputs in rows:
        transaction = history.begin("p")
        transaction.outcome, transaction.inputs, transaction.was_fenced = outcome, inputs, fenced
        for value in outputs:
            history.write(transaction, value)
    return [text.split(":")[0] for text in history.check(values, finished)]


@pytest.mark.parametrize(
    ("rows", "values", "finished", "expected"),
    [
        ([("committed", [1], [b"a"]), ("aborted", [1], [b"b"])], [b"a"], {1}, []),
        ([("unknown", [1], [b"a"]), ("unknown", [1], [b"b"])], [b"b"], {1}, []),
        ([], [b"\0\0"], (), ["marker"]),
        ([("open", [], [b"a"])], [b"a"], (), ["undecided"]),
        ([("aborted", [], [b"a"])], [b"a"], (), ["aborted"]),
        ([("committed", [], [b"a"])], [], (), ["missing"]),
        ([("unknown", [], [b"a", b"b"])], [b"b"], (), ["torn"]),
        ([("committed", [], [b"a"])], [b"a", b"a"], (), ["duplicate"]),
        ([("committed", [1], [b"a"]), ("unknown", [1], [b"b"])], [b"a", b"b"], {1}, ["twice"]),
        ([("committed", [1], [b"a"])], [b"a"], (), ["unacked"]),
        ([("unknown", [1], [b"a"])], [], {1}, ["no-output"]),
        (
            [("committed", [b"b"], [b"a"]), ("committed", [b"a"], [b"b"])],
            [b"a", b"b"],
            {b"a", b"b"},
            ["cycle"],
        ),
    ],
)
def test_anomalies(rows, values, finished, expected):
    assert kinds(rows, values, finished) == expected


def test_a_fenced_producer_may_only_abort():
    assert kinds([("unknown", [], [b"a"])], [], (), fenced=True) == []
    assert kinds([("unknown", [], [b"a"])], [b"a"], (), fenced=True) == ["fenced"]

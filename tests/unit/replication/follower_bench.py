"""Test harness for a single follower, `b`, with the test acting as its leader."""

from ringlog.replication.messages import Accepted, Append, ControlRow, Message, Payload
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.raft_log import EntryKind
from tests.unit.replication.raft_bench import Bench, Replica, Sent, at

ONE, TWO = encode_batch([b"v"]), encode_batch([b"v", b"w"])
Place = tuple[int, int]


def term_start(offset: int, term: int) -> ControlRow:
    return ControlRow(offset, term, EntryKind.TERM_OPENING, b"")


class FollowerBench:
    """Sends leader messages to follower `b` and exposes its responses and log."""

    def __init__(self, blank: bool = False) -> None:
        self.bench = Bench("ac", "b") if blank else Bench("abc")

    @property
    def replica(self) -> Replica:
        return self.bench["b"]

    def deliver(self, message: Message, payload: Payload = (), sender: str = "a") -> None:
        """Deliver a message to the follower and run its disk work, unless the disk is paused."""
        self.bench.network.clear()
        self.replica.receive(Sent(sender, "b", message, payload))
        self.bench.work_disks()

    def append(
        self,
        previous: Place,
        previous_term: int,
        end: Place,
        *own: ControlRow,
        payload: Payload = (),
        term: int = 3,
        commit: Place = (0, 0),
    ) -> None:
        message = Append(term, at(*previous), previous_term, at(*end), at(*commit), own)
        self.deliver(message, payload)

    def answer(self) -> Message:
        """Return the follower's only response to the last message."""
        (sent,) = self.bench.network
        return sent.message

    def stored(self) -> Place:
        """Return the position in the follower's last ack."""
        answers = [s.message for s in self.bench.network if isinstance(s.message, Accepted)]
        stored = answers[-1].stored
        return stored.offset, stored.own

    @property
    def log(self) -> str:
        """The term of each log entry, with control entries in brackets."""
        view, position, shown = self.replica.raft.view, self.replica.log.base, ""
        while position < view.end:
            term = view.term_of_entry(position)
            own = [e for e in view.control_entries() if (e.offset, e.n) == tuple(position)]
            if own:
                shown, position = shown + f"[{term}]", at(position.offset, position.own + 1)
            else:
                shown, position = shown + f"{term}", at(position.offset + 1, position.own)
        return shown


def filled() -> FollowerBench:
    """Return a follower with the uncommitted log `[1]11[2][2]2`, which ends at (3, 3)."""
    one = FollowerBench()
    one.append((0, 0), 0, (2, 1), term_start(0, 1), payload=(ONE, ONE), term=1)
    one.append((2, 1), 1, (3, 3), term_start(2, 2), term_start(2, 2), payload=(ONE,), term=2)
    assert one.log == "[1]11[2][2]2"
    return one

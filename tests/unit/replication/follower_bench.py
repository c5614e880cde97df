"""One follower, `b`, and whoever speaks to it as a leader."""

from ringlog.replication.messages import Accepted, Append, Message, OwnRow, Payload
from ringlog.storage.records.codec import encode_batch
from ringlog.storage.state.raft_log import EntryKind
from tests.unit.replication.raft_bench import Bench, Replica, Sent, at

ONE, TWO = encode_batch([b"v"]), encode_batch([b"v", b"w"])
Place = tuple[int, int]


def opening(offset: int, term: int) -> OwnRow:
    return OwnRow(offset, term, EntryKind.TERM_OPENING, b"")


class Following:
    """Replica `b`, and whoever speaks to it as a leader; `log` shows its entries as terms."""

    def __init__(self, blank: bool = False) -> None:
        self.bench = Bench("ac", "b") if blank else Bench("abc")

    @property
    def one(self) -> Replica:
        return self.bench["b"]

    def hear(self, message: Message, payload: Payload = (), sender: str = "a") -> None:
        """Give it a message; disks are done unless held."""
        self.bench.wires.clear()
        self.one.receive(Sent(sender, "b", message, payload))
        self.bench.work_disks()

    def append(
        self,
        previous: Place,
        previous_term: int,
        end: Place,
        *own: OwnRow,
        payload: Payload = (),
        term: int = 3,
        commit: Place = (0, 0),
    ) -> None:
        message = Append(term, at(*previous), previous_term, at(*end), at(*commit), own)
        self.hear(message, payload)

    def answer(self) -> Message:
        """The one message it said last."""
        (sent,) = self.bench.wires
        return sent.message

    def stored(self) -> Place:
        """What it acked last."""
        answers = [s.message for s in self.bench.wires if isinstance(s.message, Accepted)]
        stored = answers[-1].stored
        return stored.offset, stored.own

    @property
    def log(self) -> str:
        """Terms of all entries; own ones in brackets."""
        view, position, shown = self.one.raft.view, self.one.log.base, ""
        while position < view.end:
            term = view.term_of_entry(position)
            own = [e for e in view.own_entries() if (e.offset, e.n) == tuple(position)]
            if own:
                shown, position = shown + f"[{term}]", at(position.offset, position.own + 1)
            else:
                shown, position = shown + f"{term}", at(position.offset + 1, position.own)
        return shown


def filled() -> Following:
    """Log `[1]11[2][2]2`: end (3, 3); nothing committed."""
    one = Following()
    one.append((0, 0), 0, (2, 1), opening(0, 1), payload=(ONE, ONE), term=1)
    one.append((2, 1), 1, (3, 3), opening(2, 2), opening(2, 2), payload=(ONE,), term=2)
    assert one.log == "[1]11[2][2]2"
    return one

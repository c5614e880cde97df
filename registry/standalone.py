"""The registry of one broker without a cluster: a state file in its data directory.

Owns `registry.json`. Must not know partitions: whoever makes and removes their directories
calls the changes in order.

Invariants:
    A1  A change is durable before its method returns and before `view` shows it.
    A2  Changes are applied one after another, each to the state the one before it left.
    A3  After a change could not be kept, no further one is tried: what is on disk is unknown.
    A4  `registry.json` is the second file of a data directory, made before anything that it
        could list. So a directory that holds more and lacks it has lost it.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Final

from ringlog.registry.errors import NeedsCluster
from ringlog.registry.interface import Membership
from ringlog.registry.model import BrokerInfo, RegistryState
from ringlog.registry.plan import Plan
from ringlog.registry.topic_changes import Change, TopicChanges
from ringlog.storage.errors import DamagedState, DiskFull, LogDirFailed, StorageError
from ringlog.storage.fs.interface import Directory
from ringlog.storage.fs.state_file import TEMPORARY_SUFFIX, load_state, write_state
from ringlog.storage.state.data_directory import NAMES_OF_A_NEW_DIRECTORY

FILE_NAME: Final = "registry.json"
FORMAT: Final = 1

LOST_HINT: Final = (
    f"restore {FILE_NAME} from a backup of this directory: it alone says which topics there are; "
    f"their records are still in the partitions' directories, and ringlog log dump shows them"
)


class StandaloneRegistry(TopicChanges):
    """`registry.interface.Registry` over one file. `view` from any thread, changes on workers."""

    def __init__(self, directory: Directory, state: RegistryState, broker: BrokerInfo) -> None:
        self._directory = directory
        self._state = state
        self._broker = broker
        self._lock = threading.Lock()
        self._failed: StorageError | None = None
        self._subscribers: list[Callable[[], None]] = []

    @classmethod
    def open(cls, directory: Directory, broker: BrokerInfo) -> "StandaloneRegistry":
        """Read `registry.json`; in a new data directory make it, with no topics (A4).

        Raises:
            DamagedState: the file is lost, or both of its copies are damaged.
            WrongDirectory, ReadFailed: the file cannot be used.
            DiskFull, LogDirFailed: it cannot be made.
        """
        return cls(directory, open_registry_file(directory), broker)

    def view(self) -> RegistryState:
        """The state as of the last durable change."""
        return self._state

    def membership(self) -> Membership:
        """This broker, which administers itself."""
        return Membership((self._broker,), controller_id=self._broker.broker_id, controller_epoch=1)

    def look_at_brokers(self) -> None:
        """Nobody else can come."""

    def subscribe(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each change, on the thread that made it."""
        self._subscribers.append(on_change)

    def store_plan(self, plan: Plan) -> None:
        """Refuse: there is nowhere to move anything."""
        raise _alone(f"a {plan.kind} plan moves partitions between brokers")

    def update_plan(self, plan: Plan) -> None:
        """Refuse: there are none."""
        raise _alone(f"a {plan.kind} plan moves partitions between brokers")

    def plans(self) -> Sequence[Plan]:
        """Refuse: there are none."""
        raise _alone("plans move partitions between brokers")

    def republish(self) -> None:
        """Refuse: the file is the registry."""
        raise _alone("a registry that was lost is written again from what brokers know")

    def failure(self) -> Exception | None:
        """Why a change could not be kept (A3)."""
        return self._failed

    def close(self) -> None:
        """Nothing to leave."""

    def _change(self, change: Change) -> RegistryState:
        with self._lock:
            if self._failed is not None:
                raise LogDirFailed(f"the registry is closed since: {self._failed}")
            state = change(self._state)
            if state is not self._state:
                self._keep(state)
                self._state = state
        for on_change in self._subscribers:
            on_change()
        return state

    def _keep(self, state: RegistryState) -> None:
        try:
            write_state(self._directory, FILE_NAME, state, format=FORMAT)
        except DiskFull:
            raise  # the old value stands
        except StorageError as error:
            self._failed = error
            raise


def open_registry_file(directory: Directory) -> RegistryState:
    """What `registry.json` holds. Makes it in a new directory, mends a damaged copy.

    Raises as `StandaloneRegistry.open`.
    """
    if not directory.exists(FILE_NAME):
        _refuse_loss(directory)
        write_state(directory, FILE_NAME, RegistryState(), format=FORMAT)
    loaded = load_state(directory, FILE_NAME, RegistryState, format=FORMAT)
    if loaded.damaged_copy:
        write_state(directory, FILE_NAME, loaded.value, format=FORMAT)
    return loaded.value


def _alone(what: str) -> NeedsCluster:
    return NeedsCluster(
        f"{what}, and this broker stands alone", hint="start brokers with --zookeeper HOST:PORT"
    )


def _refuse_loss(directory: Directory) -> None:
    made_before = NAMES_OF_A_NEW_DIRECTORY | {FILE_NAME + TEMPORARY_SUFFIX}
    others = [name for name in directory.names() if name not in made_before]
    if others:
        raise DamagedState(
            f"is missing, though the directory is not new (it holds {', '.join(others[:3])})",
            path=f"{directory.path}/{FILE_NAME}",
            hint=LOST_HINT,
        )

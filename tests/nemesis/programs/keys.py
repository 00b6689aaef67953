"""A client of the key-value store, which uses each type of keyspace."""

import logging
import time
from random import Random

from dfs.blocking import BlockingKeys, connect
from dfs.client.kv import Entry
from dfs.errors import ConditionFailed, DfsError
from tests.nemesis.history import UPDATES, Kind, Ledger, Operation
from tests.nemesis.programs.workplace import SHARERS, Rounds, Workplace

log = logging.getLogger(__name__)

WORKLOADS = {"lww", "siblings", "counter", "strict", "ordered"}  # those that a quorum must show
PAGE = 10  # keys in a limited scan


def prepare(store: BlockingKeys) -> None:
    store.create_keyspace(b"lww/", "lww")
    store.create_keyspace(b"one/", "siblings")
    store.create_keyspace(b"counter/", "counter")
    store.create_keyspace(b"strict/", "strict")
    store.create_keyspace(b"ordered/", "lww", separator=b"/")
    store.put(b"strict/n", b"0")


def written(history: list[Operation]) -> set[tuple[str, str]]:
    """Return the pairs of a workload and a key that `KeyReader.read` must be able to read."""
    updates = (each for each in history if each.kind in UPDATES)
    return {(each.workload, each.key) for each in updates if each.workload in WORKLOADS}


def use(place: Workplace) -> Rounds:
    """The connection outlives all errors, because it must recover without a restart."""
    with connect() as store:
        user = KeyUser(place.ledger, store, place.random)
        while True:
            if user.try_everything():
                yield 2
            else:
                time.sleep(1)


class KeyReader:
    def __init__(self, ledger: Ledger, store: BlockingKeys) -> None:
        self._ledger = ledger
        self._store = store

    def read(self, workload: str, key: str) -> None:
        readers = {"lww": self._value, "siblings": self._members, "ordered": self.scan}
        readers.get(workload, self._number)(workload, key)

    def scan(self, workload: str, prefix: str, level: str = "quorum") -> None:
        with self._ledger.record(workload, Kind.LIST, prefix) as read:
            entries = self._store.scan(prefix.encode(), level=level)
            read.value = [entry.key.decode() for entry in entries]

    def _value(self, workload: str, key: str) -> None:
        with self._ledger.record(workload, Kind.READ, key) as read:
            value = self._store.get(key.encode()).value
            read.value = None if value is None else value.decode()

    def _members(self, workload: str, key: str) -> tuple[list[str], bytes]:
        with self._ledger.record(workload, Kind.LIST, key) as read:
            entry = self._store.get(key.encode())
            read.value = sorted(set(b" ".join(entry.values).decode().split()))
        return read.value, entry.context

    def _number(self, workload: str, key: str) -> Entry:
        with self._ledger.record(workload, Kind.COUNT, key) as read:
            entry = self._store.get(key.encode())
            read.value = int(entry.value or 0)
        return entry


class KeyUser(KeyReader):
    def __init__(self, ledger: Ledger, store: BlockingKeys, random: Random) -> None:
        super().__init__(ledger, store)
        self._random = random

    def try_everything(self) -> bool:
        """Take each step, even after another has failed. Return whether all have succeeded."""
        steps = (self._overwrite, self._merge, self._put_once, self._count, self._swap, self._page)
        succeeded = True
        for step in steps:
            try:
                step()
            except DfsError as error:
                log.info("keys: %r", error)
                succeeded = False
        return succeeded

    def _overwrite(self) -> None:
        key = f"lww/{self._ledger.machine}-{self._random.randrange(15)}"
        value = self._ledger.new_id() if self._random.random() < 0.7 else None
        with self._ledger.record("lww", Kind.WRITE, key, value):
            if value:
                self._store.put(key.encode(), value.encode())
            else:
                self._store.delete(key.encode())
        self._value("lww", f"lww/{self._random.choice(SHARERS)}-{self._random.randrange(15)}")

    def _merge(self) -> None:
        key = f"cart-{time.monotonic() // 20:.0f}"
        members, context = self._members("siblings", key)
        with self._ledger.record("siblings", Kind.ADD, key, self._ledger.new_id()) as add:
            self._store.put(key.encode(), " ".join([*members, add.value]).encode(), context=context)

    def _put_once(self) -> None:
        key = f"one/{self._ledger.new_id()}"
        with self._ledger.record("one", Kind.ADD, "one/", key):
            self._store.put(key.encode(), b"x", level="one")

    def _count(self) -> None:
        """Send each increment twice. It must count once, whatever became of the first attempt."""
        key = f"counter/{self._random.randrange(8)}"
        with self._ledger.record("counter", Kind.ADD, key) as add:
            try:
                self._store.increment(key.encode(), request_id=add.id)
            except DfsError as error:
                log.info("keys: %r", error)
            self._store.increment(key.encode(), request_id=add.id)
        self._number("counter", key)

    def _swap(self) -> None:
        entry = self._number("strict", "strict/n")
        with self._ledger.record("strict", Kind.WIN, "strict/n", int(entry.value) + 1) as claim:
            try:
                self._store.put(b"strict/n", b"%d" % claim.value, if_version=entry.version)
            except ConditionFailed:
                claim.kind = Kind.LOSE

    def _page(self) -> None:
        group = f"ordered/{self._random.randrange(6)}/"
        key = f"{group}{time.monotonic():014.4f}{self._ledger.machine}"
        with self._ledger.record("ordered", Kind.ADD, group, key):
            self._store.put(key.encode(), b"x")
        with self._ledger.record("ordered", Kind.LIST, group) as read:
            entries = self._store.scan(group.encode(), reverse=True, limit=PAGE)
            read.value = [entry.key.decode() for entry in entries]
            read.least = read.value[-1] if len(read.value) == PAGE else ""
        in_order = read.value == sorted(read.value, reverse=True)
        self._ledger.require(in_order, "ordered", f"a scan is out of order: {read.value}")

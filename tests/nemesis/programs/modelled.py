"""The life of a program that compares its files with a model, across the ends of its mount.

It runs one operation at a time in its own directory, and first announces each to its model
(`checks/file_model.py`). Unless the mount's machine has lost its power, an error is a violation, and
every accepted write is required, whether it was synced or not. On each new mount, the program checks
all its files.
"""

import contextlib
import errno
import hashlib
import os
import time
import traceback
from collections import deque
from pathlib import Path

from tests.nemesis.history import Kind, Ledger, read_history
from tests.nemesis.mount_gate import MountGate, MountState
from tests.nemesis.programs.workplace import Rounds, Workplace

DEATH = {errno.ENOTCONN, errno.ECONNABORTED, errno.EIO, errno.EINTR}  # of a mount without power
PAIR = ("m1", "m2")  # the machines that share a volume
DURABLE_CLOSE, EXCLUSIVE = "m2", "m4"  # the machines with these mount flags
ROUND = 1  # seconds
SLOW = 3  # seconds from which the summary lists a call


class ModelledProgram:
    """A subclass has a method `do_NAME` for each name in `weights`."""

    def __init__(self, place: Workplace, name: str, model, weights: dict[str, int]) -> None:
        self.place = place
        self.random = place.random
        self.root = place.mount / f"{place.ledger.machine}-{name}"
        self.model = model
        self.weights = weights
        self.handles = {}  # the model's name for a file -> a descriptor that stays open
        self._gate = MountGate(place.home)
        self._last = deque(maxlen=30)  # operations
        self._differs = model.differs_now  # judges the files on the next mount

    def run(self) -> Rounds:
        while True:
            with self._gate.entered():
                try:
                    yield from self._use_mount()
                except Exception as error:
                    self._judge(error)
                finally:
                    self.forget_handles()

    def _use_mount(self) -> Rounds:
        if not self.call("exists", os.path.lexists, self.root):
            self.call("mkdir", os.mkdir, self.root)
        found = read_tree(self.root)
        if self._differs and (wrong := self._differs(found)):
            self._report(f"on a new mount, {self._differs.__name__}: {wrong}")
        self.model.rebase(found)
        self._differs = self.model.differs_now
        began = time.monotonic()
        while self._gate.state() is MountState.UP:
            (name,) = self.random.choices(list(self.weights), self.weights.values())
            self._last.append(name)
            getattr(self, f"do_{name}")()
            if time.monotonic() > began + ROUND:
                yield 0
                began = time.monotonic()
        self.stop_if_powered_off()
        self.close_handles()
        if self._gate.state() is MountState.ENDING:
            found = read_tree(self.root)
            with self.place.ledger.record("tree", Kind.WRITE, self.root.name, digest(found)):
                if wrong := self.model.differs_now(found):
                    self._report(f"at the end: {wrong}")

    def _judge(self, error: Exception) -> None:
        if isinstance(error, OSError) and error.errno in DEATH and self.has_lost_power():
            # After a violation, the model stays unknown.
            self._differs = self._differs and self.model.differs_after_crash
        else:
            self._report("".join(traceback.format_exception(error, limit=-3)))
            self._differs = None  # The program continues with the files that it finds.
            time.sleep(1)

    def _report(self, problem: str) -> None:
        text = f"{problem}\n    last operations: {' '.join(self._last)}"
        self.place.ledger.note(self.root.name, Kind.VIOLATION, text)

    def has_lost_power(self) -> bool:
        return self._gate.state() is MountState.POWERED_OFF

    def stop_if_powered_off(self) -> None:
        if self.has_lost_power():
            raise OSError(errno.ENOTCONN, "the mount's machine has lost its power")

    def call(self, what: str, function, *arguments):
        """Make a system call, and record it if it is slow."""
        began = time.monotonic()
        try:
            return function(*arguments)
        finally:
            if time.monotonic() > began + SLOW:
                with self.place.ledger.record(self.root.name, Kind.STALL, value=what) as stall:
                    stall.start = began

    def open(self, path: str | Path, flags: int = os.O_RDWR) -> int:
        return self.call("open", os.open, self.root / path, flags, 0o644)

    def close_handles(self) -> None:
        self.forget_handles()

    def forget_handles(self) -> None:
        """Close all open files, ignoring errors."""
        while self.handles:
            with contextlib.suppress(OSError):
                os.close(self.handles.popitem()[1])


def walk(root: Path, at: str = "") -> dict[str, bytes | None]:
    """Map each path below `root` to None for a directory, and otherwise to no bytes."""
    found = {}
    with os.scandir(root / at) as entries:
        is_directory = {entry.name: entry.is_dir(follow_symlinks=False) for entry in entries}
    for name in is_directory:
        path = os.path.join(at, name)
        found |= {path: None} | walk(root, path) if is_directory[name] else {path: b""}
    return found


def read_tree(root: Path) -> dict[str, bytes | None]:
    """Like `walk`, with the contents of the files."""
    names = walk(root).items()
    return {path: None if kind is None else (root / path).read_bytes() for path, kind in names}


def digest(tree: dict[str, bytes | None]) -> str:
    return hashlib.sha256(repr(sorted(tree.items())).encode()).hexdigest()


def prepare(root: Path) -> None:
    (root / "shared").mkdir()


def audit(ledger: Ledger, root: Path) -> None:
    """Each directory must be as its program has left it. In a snapshot, it must only be readable."""
    trees = {path.name: digest(read_tree(path)) for path in root.glob("m?-*")}
    if root.parent.name == ".snapshots":
        return
    machines = {name.partition("-")[0] for name in trees}
    ledger.require(bool(machines), "tree", f"{root} has no directory of a program")
    if machines & set(PAIR):
        machines |= set(PAIR)
    history = read_history(ledger.directory)
    written = {each.key for each in history if each.workload == "tree" and each.machine in machines}
    for name in written | trees.keys():
        with ledger.record("tree", Kind.READ, name) as read:
            read.value = trees.get(name)

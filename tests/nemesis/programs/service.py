"""A daemon that holds a lock and writes its own files. Other machines only read them."""

import fcntl
import itertools
from pathlib import Path

from tests.nemesis.history import Kind, Ledger
from tests.nemesis.programs.workplace import Rounds, Workplace, append_synced

LONERS = ("a1", "a2")


def prepare(root: Path) -> None:
    for machine in LONERS:
        (root / machine).mkdir()
        (root / machine / "log").touch()


def serve(place: Workplace) -> Rounds:
    ledger = place.ledger
    own = place.mount / ledger.machine
    with open(own / "lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for turn in itertools.count():
            with ledger.record("service", Kind.ADD, ledger.machine, ledger.new_id()) as add:
                for _ in range(6):  # Repeated changes earn the mount a lease.
                    (own / "status").write_text(add.value)
                append_synced(own / "log", f"{add.value}\n".encode())
            if turn % 10 == 0:
                audit(ledger, place.mount)
            yield 1.5


def audit(ledger: Ledger, root: Path) -> None:
    for machine in LONERS:
        with ledger.record("service", Kind.LIST, machine) as read:
            read.value = (root / machine / "log").read_text().split()

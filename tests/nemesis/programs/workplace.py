"""What a program gets from its machine."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from tests.nemesis.history import Ledger

Rounds = Iterator[float]  # After each round, a program yields the mean seconds of its pause.
SHARERS = ("c1", "c2", "c3")  # the machines that compete for files and keys


@dataclass(frozen=True)
class Workplace:
    ledger: Ledger
    random: Random
    home: Path  # a local directory

    @property
    def mount(self) -> Path:
        return self.home / "mount"

    @property
    def mount_log(self) -> Path:
        return self.ledger.directory / f"{self.ledger.machine}-mount.log"


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def append_synced(path: Path, data: bytes) -> None:
    with open(path, "ab") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())

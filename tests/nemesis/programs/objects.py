"""Whole files are replaced and deleted through the Python API, `dfs put` and `dfs get`.

Contents come back after their deletion, so that deduplication races with garbage collection.
"""

import hashlib
import itertools
import sys
from random import Random

from dfs.blocking import BlockingVolume, open_volume
from tests.nemesis.history import Kind, Ledger, Value
from tests.nemesis.programs.workplace import Rounds, Workplace
from tests.support.rig.commands import run

DFS = (sys.executable, "-m", "dfs.cli.main")
COMMANDS_EVERY = 10  # rounds; a command costs far more CPU time than a call
FILES = [f"f{number}" for number in range(6)]
SIZES = (900, 70_000, 1_300_000, 2_500_000)


def replicated(place: Workplace) -> Rounds:
    return _rewrite(place, "replicated")


def coded(place: Workplace) -> Rounds:
    return _rewrite(place, "coded")


def _rewrite(place: Workplace, name: str) -> Rounds:
    for turn in itertools.count():
        file = place.random.choice(FILES)
        contents = Random(place.random.randrange(30))
        data = contents.randbytes(contents.choice(SIZES))
        change = _put_and_get if turn % COMMANDS_EVERY == 1 else _replace_or_remove
        change(place, name, file, data)
        yield 4


def _replace_or_remove(place: Workplace, name: str, file: str, data: bytes) -> None:
    ledger = place.ledger
    with open_volume(None, name) as volume:  # A new client has nothing in its caches.
        if _read(ledger, volume, name, file) and place.random.random() < 0.3:
            with ledger.record(name, Kind.WRITE, file, None):
                volume.remove(file)
        else:
            with ledger.record(name, Kind.WRITE, file, _digest(data)) as write:
                volume.write_bytes(write.id, data)
                volume.rename(write.id, file)


def _put_and_get(place: Workplace, name: str, file: str, data: bytes) -> None:
    local = place.home / name
    local.write_bytes(data)
    with place.ledger.record(name, Kind.WRITE, file, _digest(data)):
        run(*DFS, "put", "--force", local, f"{name}:/{file}", timeout=None)
    local.unlink()
    with place.ledger.record(name, Kind.READ, file) as read:
        run(*DFS, "get", f"{name}:/{file}", local, timeout=None)
        read.value = _digest(local.read_bytes())


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


def _read(ledger: Ledger, volume: BlockingVolume, name: str, file: str) -> Value:
    with ledger.record(name, Kind.READ, file) as read:
        try:
            read.value = _digest(volume.read_bytes(file))
        except FileNotFoundError:
            read.value = None
    return read.value


def audit(ledger: Ledger, volume: BlockingVolume, name: str) -> None:
    for file in FILES:
        _read(ledger, volume, name, file)

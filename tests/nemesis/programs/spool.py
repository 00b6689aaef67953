"""A queue of files, whose workers take jobs by `rename` and append to one log."""

import os
import time
from pathlib import Path
from random import Random

from tests.nemesis.history import Kind, Ledger, acknowledged, read_history
from tests.nemesis.programs.workplace import Rounds, Workplace, append_synced, sync_directory


def content(job: str) -> bytes:
    random = Random(job)
    return random.randbytes(random.choice((200, 3000, 20_000, 150_000)))


def prepare(root: Path) -> None:
    for name in ("queue/tmp", "queue/new", "queue/taken", "logs"):
        (root / name).mkdir(parents=True)
    (root / "logs/log").touch()


def work(place: Workplace) -> Rounds:
    ledger = place.ledger
    queue = place.mount / "queue"
    while True:
        job = ledger.new_id()
        with ledger.record("queue", Kind.ADD, "jobs", job):
            append_synced(queue / "tmp" / job, content(job))
            os.rename(queue / "tmp" / job, queue / "new" / job)
            sync_directory(queue / "new")
        time.sleep(-time.monotonic() % 2)  # All workers then want the same job at the same moment.
        for job in sorted(os.listdir(queue / "new"))[:3]:
            _take(ledger, queue, job)
        with ledger.record("log", Kind.ADD, "log", ledger.new_id()) as add:
            append_synced(place.mount / "logs/log", f"{add.value}\n".encode())
        yield 3


def _take(ledger: Ledger, queue: Path, job: str) -> None:
    with ledger.record("queue", Kind.WIN, "jobs", job) as claim:
        try:
            os.rename(queue / "new" / job, queue / "taken" / job)
        except FileNotFoundError:
            claim.kind = Kind.LOSE
            return
        sync_directory(queue / "taken")
    _check_content(ledger, queue / "taken" / job)


def _check_content(ledger: Ledger, job: Path) -> None:
    ledger.require(job.read_bytes() == content(job.name), "queue", f"{job} has wrong contents")


def audit(ledger: Ledger, root: Path) -> None:
    with ledger.record("log", Kind.LIST, "log") as read:
        read.value = (root / "logs/log").read_text().splitlines()
    with ledger.record("queue", Kind.LIST, "jobs") as read:
        waiting = list((root / "queue/new").iterdir())
        jobs = [*waiting, *(root / "queue/taken").iterdir()]
        read.value = [job.name for job in jobs]
    wins = acknowledged(read_history(ledger.directory), Kind.WIN)
    taken = {win.value for win in wins if win.end < read.start}
    for job in waiting:
        ledger.require(job.name not in taken, "queue", f"{job} was taken, but is back")
    for job in jobs:
        _check_content(ledger, job)

"""A reader of cold, random pages, which also records how often its mount takes the short paths."""

import mmap
import os
import re
import time
import urllib.request
from pathlib import Path
from random import Random

from tests.nemesis.history import Kind
from tests.nemesis.programs.workplace import Rounds, Workplace, append_synced

PAGE = 8192
PAGES = 1024
METRICS = "127.0.0.1:9100"  # Each machine has its own loopback device.
MOUNT_OPTIONS = ("--cache=4", f"--metrics={METRICS}")  # At most half of the file is cached.
SAMPLE = re.compile(r"^dfs_mount_(short_writes|lane_\w+)_total\S* (\S+)", re.MULTILINE)
READS = 10  # in a round
PAUSE = 0.2  # seconds after each read, in which its lane also updates the counters


def content(number: int) -> bytes:
    return Random(number).randbytes(PAGE)


def prepare(root: Path) -> None:
    append_synced(root / "pages", b"".join(map(content, range(PAGES))))


def read(place: Workplace) -> Rounds:
    number = 0
    descriptor = os.open(place.mount / "pages", os.O_RDONLY | os.O_DIRECT)
    try:
        while True:
            with place.ledger.record("pages", Kind.MEASURE) as growth:
                before = _counters()
                for _ in range(READS):
                    # Shorter steps could start the read-ahead, which uses no lanes.
                    step = place.random.randrange(PAGES // 3, 2 * PAGES // 3)
                    number = (number + step) % PAGES
                    check(place, descriptor, number)
                    time.sleep(PAUSE)
                after = _counters()
                # A new serving process counts from zero.
                growth.value = {name: max(0, after[name] - before[name]) for name in after}
            yield 0
    finally:
        os.close(descriptor)


def check(place: Workplace, descriptor: int, number: int) -> None:
    with mmap.mmap(-1, PAGE) as page:  # O_DIRECT needs an aligned buffer.
        os.preadv(descriptor, [page], number * PAGE)
        place.ledger.require(page[:] == content(number), "pages", f"page {number} is wrong")


def _counters() -> dict[str, int]:
    with urllib.request.urlopen(f"http://{METRICS}/metrics") as reply:
        text = reply.read().decode()
    return {name: int(float(value)) for name, value in SAMPLE.findall(text)}

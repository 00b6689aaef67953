"""A process on a client machine: `worker LEDGERS HOME SEED SLOWDOWN PROGRAM...`.

Each program runs in a thread, and starts again after an error, as under a service manager.
"""

import logging
import pkgutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from tests.nemesis.history import Kind, Ledger
from tests.nemesis.programs.workplace import Rounds, Workplace

log = logging.getLogger(__name__)

RESTART_DELAY = 2  # seconds


def repeat(
    name: str, program: Callable[[Workplace], Rounds], place: Workplace, slowdown: float
) -> None:
    while True:
        rounds = program(place)
        try:
            while True:
                with place.ledger.record(name, Kind.ROUND):
                    pause = next(rounds)
                time.sleep(place.random.uniform(0, 2 * pause * slowdown))
        except Exception as error:
            log.info("%s starts again after %r", name, error)
            time.sleep(RESTART_DELAY)


def main(ledgers: str, home: str, seed: str, slowdown: str, *programs: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    ledger = Ledger(Path(ledgers), Path(home).name)
    threads = []
    for name in programs:
        program = pkgutil.resolve_name(f"tests.nemesis.programs.{name}")
        place = Workplace(ledger, Random(f"{seed} {ledger.machine} {name}"), Path(home))
        threads.append(
            threading.Thread(target=repeat, args=(name, program, place, float(slowdown)))
        )
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Runs one stateful program on a directory, in a process that a test can kill.

    python -m tests.support.workloads.databases NAME load DIRECTORY PORT FIRST
    python -m tests.support.workloads.databases NAME verify DIRECTORY PORT

`load` stores the records from FIRST on until SIGTERM. It prints `ack N` for each that the program
has acknowledged, and `error TEXT` for each that it has refused. `verify` runs the program's own
check, and prints the numbers of the records that are whole.
"""

import signal
import sys
import time
from pathlib import Path

from tests.support.workloads.databases.programs import PROGRAMS, value_of

PAUSE = 0.03  # seconds between two records


def load(program, number):
    stopping = []
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
    while not stopping:
        try:
            program.put(number, value_of(number))
        except Exception as e:
            print("error", repr(e)[:200], flush=True)
            if not program.goes_on():
                raise
            time.sleep(0.3)
        else:
            print("ack", number, flush=True)
        number += 1
        time.sleep(PAUSE)


def main(name, action, directory, port, first=None):
    program = PROGRAMS[name](Path(directory), int(port))
    try:
        program.start()
        if action == "load":
            load(program, int(first))
        else:
            print(*(number for number, value in program.records() if value == value_of(number)))
            program.check()
    finally:
        program.stop()


main(*sys.argv[1:])

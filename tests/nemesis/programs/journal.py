"""A modelled program that does what a database does to its journal, as fast as it can."""

import os

from tests.nemesis.checks.file_model import Journal
from tests.nemesis.programs.modelled import EXCLUSIVE, ModelledProgram
from tests.nemesis.programs.workplace import Rounds, Workplace

SEGMENT = 4 << 20


def append(place: Workplace) -> Rounds:
    model = Journal(pages=place.ledger.machine == EXCLUSIVE)
    return JournalWriter(place, "journal", model, {"commit": 1}).run()


class JournalWriter(ModelledProgram):
    segment = 0

    def do_commit(self):
        """Append and sync a record. A new file begins every 4 MiB, and the last three stay."""
        name = f"journal{self.segment}"
        size = len(self.model.written.get(name, b""))
        if size > SEGMENT:
            self.forget_handles()
            self.segment += 1
            for old in sorted(self.model.written, key=lambda n: int(n[7:]))[:-2]:
                self.model.remove(old)
                self.call("unlink", os.unlink, self.root / old)
            return
        record = self.random.randbytes(self.random.choice([200, 3000, 8192, 8192, 16384]))
        self.model.write(name, record)
        if name not in self.handles:
            self.handles[name] = self.open(name, os.O_RDWR | os.O_CREAT)
        written = self.call("pwrite", os.pwrite, self.handles[name], record, size)
        if written < len(record):
            self.stop_if_powered_off()  # between two pages
            raise AssertionError(f"a write of {len(record)} bytes wrote {written}")
        self.call("fdatasync", os.fdatasync, self.handles[name])
        self.model.ack(name)

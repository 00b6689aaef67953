"""A modelled program that also passes files to the programs of its own and of another mount."""

import mmap
import os

from tests.nemesis.history import Kind
from tests.nemesis.programs.modelled import PAIR
from tests.nemesis.programs.tree import SIZES, TreeEditor
from tests.nemesis.programs.workplace import Rounds, Workplace

SLOTS = 8  # two files for each of the two programs of each machine


def first(place: Workplace) -> Rounds:
    return Exchanger(place, 0).run()


def second(place: Workplace) -> Rounds:
    return Exchanger(place, 1).run()


class Exchanger(TreeEditor):
    def __init__(self, place: Workplace, number: int) -> None:
        super().__init__(place, number)
        self.weights = self.weights | {"publish": 4, "look": 6, "lock": 3}
        self._directory = place.mount / "shared"
        self._first_slot = 4 * PAIR.index(place.ledger.machine) + 2 * number
        # All programs share these numbers for each slot, outside dfs.
        with open(place.ledger.directory / "exchange", "a+b") as file:
            file.truncate(4 * (4 * SLOTS + 1))
            board = memoryview(mmap.mmap(file.fileno(), 0)).cast("i")
        self._begun = board[0:-1:4]  # the newest version
        self._published = board[1:-1:4]  # the newest one that is closed and renamed
        self._durable = board[2:-1:4]  # one that is synced, or that the other mount has seen
        self._kills = board[3:-1:4]  # of the publisher's mount
        self._next_lock = board[-1:]

    def forget_handles(self):
        super().forget_handles()
        if self.has_lost_power():
            for slot in (self._first_slot, self._first_slot + 1):
                self._published[slot] = self._durable[slot]
                self._kills[slot] += 1

    def do_publish(self):
        """Replace the file of an odd slot, or overwrite that of an even one within a page."""
        slot = self._first_slot + self.random.randrange(2)
        version = self._begun[slot] = self._begun[slot] + 1
        path = self._directory / f"s{slot}"
        data = b"%08d" % version
        if slot % 2:
            data += bytes([version % 256]) * self.random.choice(SIZES)
            fd = self.open(path.with_suffix(".tmp"), os.O_CREAT | os.O_TRUNC | os.O_WRONLY)
        else:
            fd = self.open(path, os.O_CREAT | os.O_WRONLY)
        try:
            self.call("write", os.write, fd, data)
            if self.chance(0.3):
                self.call("fsync", os.fsync, fd)
                if not slot % 2:
                    self._durable[slot] = version
        finally:
            self.call("close", os.close, fd)
        if slot % 2:
            self.call("rename over", os.rename, path.with_suffix(".tmp"), path)
        self._published[slot] = version

    def do_look(self):
        """Read any program's file, which must have at least the version published before the open."""
        slot = self.random.randrange(SLOTS)
        kills, durable, least = self._kills[slot], self._durable[slot], self._published[slot]
        try:
            found = self.call("read", (self._directory / f"s{slot}").read_bytes)
        except FileNotFoundError:
            found = None
        if self._kills[slot] != kills:  # The crash may have lost the published version.
            least = durable
        if found is None or not (found or slot % 2):
            assert not least, f"shared/s{slot} is {found}, version {least} was published"
            return
        version, most = int(found[:8]), self._begun[slot]
        assert least <= version <= most, (
            f"shared/s{slot} has version {version}, not {least} to {most}"
        )
        assert set(found[8:]) <= {version % 256}, f"shared/s{slot} is torn, version {version}"
        if slot // 4 != self._first_slot // 4:
            self._durable[slot] = max(self._durable[slot], version)

    def do_lock(self):
        """Create a name exclusively. Only one program may succeed."""
        number = self._next_lock[0]
        with self.place.ledger.record("lock", Kind.WIN, value=number) as claim:
            try:
                fd = self.open(self._directory / f"lock{number}", os.O_CREAT | os.O_EXCL)
            except FileExistsError:
                claim.kind = Kind.LOSE
            else:
                with open(fd):
                    self.call("fsync", os.fsync, fd)  # A crash may lose the name until then.
        self._next_lock[0] = max(self._next_lock[0], number + 1)

"""Programs that share directories: uploads, mail delivery, caches, queues and their readers."""

import itertools
from collections.abc import Awaitable, Callable
from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.testing.client.linearizability import EXCHANGE, NOREPLACE
from dfs.testing.client.spool.spool_calls import RecordingMount, SpoolName

HOT_USES = 8  # after which the contested names change, so that their histories stay short
RECENT = 12  # names of other programs from which a program chooses


class Spool:
    """The directories, and what all programs know of each other."""

    def __init__(self) -> None:
        self.shared: list[int] = []
        self.homes: list[int] = []  # one for each client
        self.places: list[SpoolName] = []  # the two names between which `shared[0]` moves
        self.names: list[SpoolName] = []  # of all files that a program has tried to create
        self.links: list[SpoolName] = []
        self.tokens = itertools.count(1)
        self.hot_uses = itertools.count()
        self.changing_group = trio.Lock()

    async def build(self, mount: RecordingMount, clients: int) -> None:
        async def mkdir(parent: int, name: bytes) -> int:
            return await mount.mkdir(SpoolName(parent, name), next(self.tokens))

        top = await mkdir(ROOT_INO, b"spool")
        self.shared = [await mkdir(top, name) for name in (b"tmp", b"new")]
        self.homes = [await mkdir(ROOT_INO, b"home%d" % n) for n in range(clients)]
        self.places = [SpoolName(top, b"tmp"), SpoolName(self.shared[1], b"moved")]
        await mount.sync()


class SpoolPrograms:
    """The programs of one client. Each public method is one short program."""

    def __init__(self, spool: Spool, mount: RecordingMount, home: int, random: Random) -> None:
        self._spool = spool
        self._mount = mount
        self._home = home
        self._random = random

    def _directory(self) -> int:
        return self._random.choice(self._spool.shared)

    def _fresh(self, directory: int) -> SpoolName:
        self._spool.names.append(SpoolName(directory, b"f%d" % next(self._spool.tokens)))
        return self._spool.names[-1]

    def _hot(self) -> list[SpoolName]:
        name = b"hot%d" % (next(self._spool.hot_uses) // HOT_USES)
        found = [SpoolName(directory, name) for directory in self._spool.shared]
        self._spool.names += found
        return self._random.sample(found, 2)

    def _recent(self) -> SpoolName:
        return self._random.choice(self._spool.names[-RECENT:] or self._hot())

    async def _look_up(self, *names: SpoolName) -> None:
        """The kernel looks up a name before it changes it, but a Python client does not."""
        if self._random.random() < 0.85:
            for at in names:
                await self._mount.find(at)
        if self._random.random() < 0.05:  # The process is descheduled.
            await trio.sleep(self._random.choice((0.02, 0.06, 0.3, 1.5)))

    async def _put(self, at: SpoolName, *, sync: bool = False) -> SpoolName:
        await self._look_up(at)
        size = 20_000 if self._random.random() < 0.03 else self._random.randrange(100)
        await self._mount.create(at, next(self._spool.tokens), size, sync=sync)
        return at

    async def _move(self, old: SpoolName, new: SpoolName, flags: int = 0) -> SpoolName:
        await self._look_up(old, new)
        await self._mount.rename(old, new, flags)
        return new

    async def _remove(self, at: SpoolName) -> None:
        await self._look_up(at)
        await self._mount.unlink(at)

    # ------------------------------------------------------------------ new files

    async def upload(self) -> None:
        await self._put(self._fresh(self._directory()), sync=self._random.random() < 0.2)

    async def deliver(self) -> None:
        tmp, new = self._spool.shared
        await self._move(await self._put(self._fresh(tmp), sync=True), self._fresh(new))

    async def cache(self) -> None:
        written = await self._put(self._fresh(self._directory()))
        await self._remove(await self._move(written, self._fresh(written.directory)))

    async def stage(self) -> None:
        await self._move(await self._put(self._fresh(self._home)), self._fresh(self._directory()))

    async def sync(self) -> None:
        await self._mount.sync()

    # ------------------------------------------------------------------ contested names

    async def compete(self) -> None:
        won = await self._put(self._hot()[0] if self._random.random() < 0.7 else self._recent())
        if self._random.random() < 0.6:
            await self._remove(won)

    async def replace(self) -> None:
        await self._move(await self._put(self._fresh(self._directory())), self._hot()[0])

    async def swap(self) -> None:
        old, new = self._hot()
        await self._move(old, new, self._random.choice((0, NOREPLACE, EXCHANGE)))

    async def take(self) -> None:
        target = self._home if self._random.random() < 0.2 else self._directory()
        await self._move(self._recent(), self._fresh(target))

    async def evict(self) -> None:
        await self._remove(self._recent())

    async def extend(self) -> None:
        if file := await self._mount.find(self._recent()):
            await self._mount.extend(file, 10, sync=self._random.random() < 0.2)

    async def link(self) -> None:
        """No program renames a link, because a rename onto the same file would do nothing."""
        if file := await self._mount.find(self._recent()):
            directory = self._random.choice((*self._spool.shared, self._home))
            at = SpoolName(directory, b"link%d" % next(self._spool.tokens))
            self._spool.links.append(at)
            await self._look_up(at)
            await self._mount.link(file, at)
            if self._random.random() < 0.3:
                await self._remove(self._random.choice(self._spool.links[-3:]))

    # ------------------------------------------------------------------ readers

    async def read(self) -> None:
        at = self._random.choice((self._recent(), self._recent(), *self._spool.links[-1:]))
        if file := await self._mount.find(at):
            await trio.sleep(self._random.choice((0, 0, 0.05)))
            await self._mount.read(file)

    async def scan(self) -> None:
        await self._mount.scan(self._directory(), dict.fromkeys(self._spool.names[-2 * RECENT :]))

    async def stat_directory(self) -> None:
        await self._mount.find(self._random.choice(self._spool.places))
        await self._mount.stat_directory(self._directory())

    # ------------------------------------------------------------------ directories

    async def change_group(self) -> None:
        async with self._spool.changing_group:
            await self._mount.change_group(self._directory(), next(self._spool.tokens))

    async def move_directory(self) -> None:
        old, new = self._random.sample(self._spool.places, 2)
        await self._move(old, new)

    async def make_subdirectory(self) -> None:
        at = SpoolName(self._directory(), b"d%d" % next(self._spool.tokens))
        await self._look_up(at)
        await self._put(self._fresh(await self._mount.mkdir(at, next(self._spool.tokens))))

    async def use_scratch_directory(self) -> None:
        """Work in a directory that is often empty, and that any program may then remove."""
        fs = self._mount.fs
        found = await fs.find(ROOT_INO, b"scratch") or await fs.mkdir(ROOT_INO, b"scratch", 0o755)
        for _ in range(4):
            at = SpoolName(found.ino, b"f%d" % next(self._spool.tokens))
            await self._remove(await self._put(at))
        if self._random.random() < 0.2:
            await fs.rmdir(ROOT_INO, b"scratch")


Program = Callable[[SpoolPrograms], Awaitable[None]]
READERS: dict[Program, float] = {
    SpoolPrograms.read: 4,
    SpoolPrograms.scan: 1,
    SpoolPrograms.stat_directory: 1,
}
_OPTIONAL: dict[Program, float] = READERS | {
    SpoolPrograms.deliver: 4,
    SpoolPrograms.cache: 3,
    SpoolPrograms.stage: 1,
    SpoolPrograms.compete: 5,
    SpoolPrograms.replace: 3,
    SpoolPrograms.swap: 3,
    SpoolPrograms.take: 2,
    SpoolPrograms.evict: 2,
    SpoolPrograms.extend: 2,
    SpoolPrograms.link: 1,
    SpoolPrograms.change_group: 0.1,
    SpoolPrograms.move_directory: 0.2,
    SpoolPrograms.make_subdirectory: 0.3,
    SpoolPrograms.use_scratch_directory: 2,
}


def choose_programs(random: Random) -> dict[Program, float]:
    """The programs of one run, with weights. Some end leases, so each run omits a random part."""
    chosen = {program: weight for program, weight in _OPTIONAL.items() if random.random() < 0.6}
    return chosen | {SpoolPrograms.upload: 5, SpoolPrograms.sync: 1}

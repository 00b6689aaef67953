"""Programs that use a shared volume as real ones do. Each kind has a directory of its own."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.testing.client.mounts.calls import (
    CELLS,
    CallAborted,
    CallRefused,
    ProgramCalls,
    ProgramDescriptor,
)

FILES = {
    b"database": (b"db",),
    b"counter": (b"lock", b"value"),
    b"records": (b"table",),
    b"logs": (b"first", b"second"),
    b"documents": (b"first", b"second"),
}
DIRECTORIES = (*FILES, b"published", b"jobs", b"links", b"uploads")
MAX_JOBS = 4


class VolumeLayout:
    """The inodes of the directories and files that exist from the start, and are never removed."""

    def __init__(self) -> None:
        self.directories: dict[bytes, int] = {}
        self.files: dict[bytes, list[int]] = {}

    async def build(self, calls: ProgramCalls) -> None:
        for name in DIRECTORIES:
            self.directories[name] = await calls.mkdir(ROOT_INO, name)
            for file_name in FILES.get(name, ()):
                async with calls.create(self.directories[name], file_name) as file:
                    self.files.setdefault(name, []).append(file.ino)
        await calls.syncfs()


class MountPrograms:
    """Each public method is one run of a program, which ends at the first call that fails."""

    def __init__(
        self,
        calls: ProgramCalls,
        layout: VolumeLayout,
        random: Random,
        pause: Callable[[], Awaitable[None]],
    ) -> None:
        """`pause` waits for the program's next piece of work."""
        self._calls = calls
        self._directories = layout.directories
        self._files = layout.files
        self._random = random
        self._pause = pause

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _unique_name(self, prefix: bytes) -> bytes:
        return b"%b.%012x" % (prefix, self._random.getrandbits(48))

    async def _compute(self, probability: float = 0.3) -> None:
        if self._chance(probability):
            await self._pause()

    async def _fill(self, file: ProgramDescriptor) -> None:
        for cell in range(self._random.randint(1, CELLS - 1)):
            await self._calls.write(file, cell)

    async def _read_by_name(self, directory: int, name: bytes) -> int | None:
        ino = await self._calls.lookup(directory, name)
        if ino is not None:
            async with self._calls.open(ino, writable=False) as file:
                await self._calls.read(file)
        return ino

    async def publish(self) -> None:
        """Read a file, or replace it: write, rename, and only then close."""
        calls = self._calls
        directory = self._directories[b"published"]
        name = self._random.choice((b"first", b"second"))
        if self._chance(0.4):
            await self._read_by_name(directory, name)
            return
        temporary = self._unique_name(b"tmp")
        async with calls.create(directory, temporary) as file:
            await self._fill(file)
            if self._chance(0.2):
                await calls.fsync(file)
            await calls.rename(file.ino, directory, temporary, directory, name)
            await self._compute()

    async def transact(self) -> None:
        """Change a database as SQLite does. The removal of the journal is the commit."""
        calls = self._calls
        directory = self._directories[b"database"]
        async with calls.open(self._files[b"database"][0]) as database:
            for _ in range(self._random.randint(1, 3)):
                await calls.lock(database, 0)
                if await self._read_by_name(directory, b"journal") is not None:
                    await self._fill(database)
                    await calls.fsync(database)
                    await calls.unlink(directory, b"journal")
                await calls.read(database)
                await self._commit(directory, database)
                await calls.unlock(database)
                await self._pause()

    async def _commit(self, directory: int, database: ProgramDescriptor) -> None:
        calls = self._calls
        async with calls.create(directory, b"journal") as journal:
            await calls.write(journal, 0)
            await calls.fsync(journal)
        await self._fill(database)
        await self._compute()
        await calls.fsync(database)
        await calls.unlink(directory, b"journal")
        if self._chance(0.2):
            await calls.sync_directory(directory)

    async def count(self) -> None:
        """Update a file that stays open, under `flock` on a separate file."""
        calls = self._calls
        lock_file, value = self._files[b"counter"]
        async with calls.open(value) as counter:
            for _ in range(self._random.randint(2, 6)):
                async with calls.open(lock_file) as lock:
                    await calls.lock(lock)
                    await calls.read(counter)
                    await self._compute()
                    await calls.write(counter, self._random.randrange(2))
                    await self._compute()
                    if self._chance(0.7):
                        await calls.unlock(lock)
                await self._pause()

    async def update_record(self) -> None:
        """Update cells of a table under their range locks."""
        calls = self._calls
        async with calls.open(self._files[b"records"][0]) as table:
            for _ in range(self._random.randint(1, 4)):
                cell = self._random.randrange(CELLS)
                await calls.lock(table, cell)
                await calls.read_cell(table, cell)
                await calls.write(table, cell)
                await self._compute(0.8)
                await calls.unlock(table)

    async def work_off_jobs(self) -> None:
        """Submit a job, or claim one by a rename and run it once that is durable."""
        calls = self._calls
        queue = self._directories[b"jobs"]
        jobs = [
            (name, attr.ino)
            for name, attr in (await calls.list(queue)).items()
            if name.startswith(b"job")
        ]
        if len(jobs) < self._random.randint(1, MAX_JOBS):
            async with calls.create(queue, self._unique_name(b"job")) as file:
                await calls.write(file, 0)
            return
        name, ino = min(jobs)
        running = b"running." + name
        await self._compute()
        await calls.rename(ino, queue, name, queue, running)
        await calls.sync_directory(queue)
        await self._read_by_name(queue, running)
        await calls.unlink(queue, running)

    async def log(self) -> None:
        """Append records with O_APPEND."""
        async with self._calls.open(self._choose_log()) as log:
            for _ in range(self._random.randint(1, 6)):
                await self._calls.append(log)
                if self._chance(0.3):
                    await self._calls.fsync(log)
                await self._compute(0.6)

    async def follow(self) -> None:
        """Read a log as it grows."""
        async with self._calls.open(self._choose_log(), writable=False) as log:
            for _ in range(self._random.randint(3, 12)):
                await self._calls.follow(log)
                await self._pause()

    async def log_and_follow(self) -> None:
        """Append a burst of records, while another thread reads them."""

        async def repeat(call: Callable[[ProgramDescriptor], Awaitable[None]]) -> None:
            with suppress(CallAborted):
                for _ in range(4):
                    await trio.sleep(self._random.uniform(0, 0.006))
                    await call(log)

        async with self._calls.open(self._choose_log()) as log:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repeat, self._calls.append)
                nursery.start_soon(repeat, self._calls.follow)
            await self._pause()

    def _choose_log(self) -> int:
        return self._files[b"logs"][self._chance(0.2)]

    async def edit(self) -> None:
        """Overwrite, truncate and read an open file without any lock."""
        calls = self._calls
        ignores_errors = self._chance(0.7)
        async with calls.open(self._files[b"documents"][self._chance(0.2)]) as file:
            await calls.read(file)
            for _ in range(self._random.randint(1, 8)):
                with suppress(CallAborted) if ignores_errors else nullcontext():
                    await self._edit_once(file)
                await self._compute()

    async def _edit_once(self, file: ProgramDescriptor) -> None:
        choice = self._random.random()
        if choice < 0.4:
            await self._calls.write(file, self._random.randrange(CELLS))
        elif choice < 0.6:
            await self._calls.truncate(file, self._random.randrange(CELLS))
        elif choice < 0.7:
            await self._calls.fsync(file)
        elif choice < 0.75:
            await self._calls.read_cell(file, self._random.randrange(CELLS))
        else:
            await self._calls.read(file)

    async def save(self) -> None:
        """Overwrite a file in place, as a program does with its settings."""
        async with self._calls.open(self._files[b"documents"][0]) as file:
            await self._calls.read(file)
            await self._fill(file)

    async def link(self) -> None:
        """Take a name with a hard link to a file that is still open, or read and free that name."""
        calls = self._calls
        directory = self._directories[b"links"]
        name = self._random.choice((b"first", b"second"))
        if await self._read_by_name(directory, name) is not None and self._chance(0.8):
            await calls.unlink(directory, name)
            return
        own = self._unique_name(b"own")
        async with calls.create(directory, own) as file:
            await self._fill(file)
            with suppress(CallRefused):
                await calls.link(file.ino, directory, name)
            await self._compute()
        await calls.unlink(directory, own)

    async def upload(self) -> None:
        """Store files under unique names after `mkdir -p`."""
        calls = self._calls
        directory = self._directories[b"uploads"]
        for name in (b"%d" % self._random.randrange(2), b"%d" % self._random.randrange(2)):
            directory = await calls.lookup(directory, name) or await calls.mkdir(directory, name)
        for _ in range(self._random.randint(1, 2)):
            async with calls.create(directory, self._unique_name(b"upload")) as file:
                await calls.write(file, 0)
                if self._chance(0.2):
                    await calls.fsync(file)
            await self._pause()


Program = Callable[[MountPrograms], Awaitable[None]]

# The programs that use each directory.
WORKLOADS: dict[str, tuple[Program, ...]] = {
    "publishing": (MountPrograms.publish,),
    "database": (MountPrograms.transact,),
    "counter": (MountPrograms.count,),
    "records": (MountPrograms.update_record,),
    "jobs": (MountPrograms.work_off_jobs,),
    "logs": (MountPrograms.log, MountPrograms.log_and_follow, MountPrograms.follow),
    "documents": (MountPrograms.edit, MountPrograms.edit, MountPrograms.save),
    "links": (MountPrograms.link,),
    "uploads": (MountPrograms.upload,),
}


async def read_everything(calls: ProgramCalls, layout: VolumeLayout) -> None:
    """List all directories of the programs, and read all files in them."""
    directories = [*layout.directories.values()]
    for directory in directories:
        for attr in (await calls.list(directory)).values():
            if attr.is_dir:
                directories.append(attr.ino)
                continue
            async with calls.open(attr.ino, writable=False) as file:
                is_log = attr.ino in layout.files[b"logs"]
                await (calls.follow(file) if is_log else calls.read(file))

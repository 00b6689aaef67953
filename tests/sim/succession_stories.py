"""Steps of the stories in which the processes of a `--survive` mount succeed each other."""

import os
from itertools import count
from math import inf

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.recovery import SessionRecovery
from dfs.testing.client.mounts.surviving import SurvivingProcess
from tests.sim.client_scene import lease_whole_volume, name_on
from tests.unit.client.support import read_file, write_file


class SurvivingMount:
    """The processes of one mount. Each has an address of its own, which stays cut after a kill."""

    def __init__(self, scene, handoff, mode, **options):
        self._scene = scene
        self._handoff = handoff
        self._options = {"mode": mode, "name": name_on("host", "mount"), "deadline": inf, **options}
        self._numbers = count()
        self._dead = []

    async def start(self):
        self._address = f"process{next(self._numbers)}"
        self.process = SurvivingProcess(self._handoff, SessionRecovery())
        self.fs = await self._scene.mount(self._address, **self._options, **self.process.options())

    async def serve(self):
        await self.start()
        await self.process.prepare(self.fs)
        return self.fs

    async def open(self, ino, flags):
        handle = await self.fs.open(ino, writable=flags == os.O_RDWR)
        self.process.opened(handle, ino, flags)
        self.process.cache.opened(handle, ino, flags)
        self.process.answered()
        return handle

    def cut(self):
        self._scene.world.network.isolate(self._address)

    def heal(self):
        self._scene.world.network.heal()
        for address in self._dead:
            self._scene.world.network.isolate(address)

    def kill(self):
        self.cut()
        self.process.kill()
        self._dead.append(self._address)


async def contents(fs):
    await fs.session.refresh()
    entries = await fs.list(ROOT_INO)
    return {name: await read_file(fs, attr.ino) for name, _, attr in entries if attr.is_file}


async def change_files(fs, files, log, random, steps):
    """Change the volume and its model `files`. `log` is the handle of the file of that name."""
    for _ in range(steps):
        data = random.randbytes(random.randint(1, 40))
        name, other = random.sample([b"a", b"b", b"c"], 2)
        step = random.choice(["append", "rename", "unlink", "truncate"])
        if step == "append":
            await fs.append(log, data)
            files[b"log"] += data
        elif name not in files:
            await write_file(fs, ROOT_INO, name, data)
            files[name] = data
        elif step == "rename":
            await fs.rename(ROOT_INO, name, ROOT_INO, other)
            files[other] = files.pop(name)
        elif step == "unlink":
            await fs.unlink(ROOT_INO, name)
            del files[name]
        else:
            await fs.setattr((await fs.lookup(ROOT_INO, name)).ino, size=1)
            files[name] = files[name][:1]


async def work_until_cut_off(mount, random):
    """Leave changes that are committed, witnessed, in flight and unsent. Returns all files."""
    fs = await mount.serve()
    await lease_whole_volume(fs)
    files = {b"log": b"", b"large": random.randbytes(200_000)}
    log = await mount.open(await write_file(fs, ROOT_INO, b"log", b""), os.O_RDWR)
    await write_file(fs, ROOT_INO, b"removed", b"still open")
    await change_files(fs, files, log, random, 8)
    await fs.session.commit_pending()
    await change_files(fs, files, log, random, 8)
    await fs.fsync(log)
    await write_file(fs, ROOT_INO, b"large", files[b"large"])
    await change_files(fs, files, log, random, 8)
    with trio.move_on_after(random.choice([0, 0.001, 0.002, 0.004])):
        await random.choice([fs.session.commit_pending, lambda: fs.fsync(log)])()
    mount.cut()
    await fs.unlink(ROOT_INO, b"removed")
    await change_files(fs, files, log, random, 8)
    return files

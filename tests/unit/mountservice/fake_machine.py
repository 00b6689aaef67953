"""A fake machine with mount processes, for the mount manager."""

from contextlib import asynccontextmanager
from dataclasses import replace

import trio
import trio.lowlevel

from dfs.base.clock import SystemClock
from dfs.errors import (
    DeadlineExceeded,
)
from dfs.mountservice.machine import DEAD, GONE
from dfs.mountservice.manager import MountManager
from dfs.mountservice.mount_list import MountList


class Process:
    def __init__(self, age=0.0):
        self.age = age
        self.ended = trio.Event()

    async def wait_ended(self):
        await self.ended.wait()


class FakeMachine:
    """Mounts that are entries of a dictionary."""

    def __init__(self):
        self.there = {}  # target -> the mount's problem, or "" if it is healthy
        self.processes = {}
        self.started = []
        self.released = []
        self.refuse = []  # errors of the next starts
        self.busy = []  # errors of the next ends
        self.secrets = {}
        self.fenced = {}  # target -> the reason
        self.took = 1.0

    async def canonical(self, target):
        await trio.lowlevel.checkpoint()
        return target.replace("/link/", "/real/")

    async def find(self, target):
        await trio.lowlevel.checkpoint()
        return self.processes.get(target)

    async def probe(self, target):
        await trio.sleep(0.01)
        return self.there.get(target, GONE)

    async def start(self, target, mount, timeout):
        assert self.there.get(target, GONE) in (GONE, DEAD) or target in self.fenced
        self.started.append(target)
        await trio.sleep(min(self.took, timeout))
        if self.refuse:
            raise self.refuse.pop(0)
        if self.took > timeout:
            raise DeadlineExceeded("no answer")
        self.there[target] = ""
        self.fenced.pop(target, None)
        self.processes[target] = Process()
        return self.processes[target]

    async def end(self, target):
        await trio.sleep(0.1)
        if self.busy:
            raise self.busy.pop(0)
        self.there.pop(target, None)
        self.processes.pop(target, None)

    def die(self, target):
        self.there[target] = DEAD
        self.processes.pop(target).ended.set()

    def fence(self, target, reason):
        self.there[target] = "Input/output error"
        self.fenced[target] = reason

    def fences(self, target):
        return {"0:1": self.fenced[target]} if target in self.fenced else {}

    def fence_reason(self, target):
        return self.fenced.get(target, "")

    async def end_unused_fenced(self, target):
        await trio.lowlevel.checkpoint()

    def keep_secret(self, target, mount):
        if mount.credential:
            self.secrets[target] = mount.credential

    def with_secret(self, target, mount):
        return replace(mount, credential=self.secrets.get(target))

    def release_target(self, target):
        self.released.append(target)

    def forget_secret(self, target):
        self.secrets.pop(target, None)


@asynccontextmanager
async def keeping(path, machine, boot="boot"):
    """Run a service, and kill it on exit."""
    keeper = MountManager(machine, MountList(path, boot), SystemClock())
    async with trio.open_nursery() as nursery:
        await nursery.start(keeper.run)
        yield keeper
        nursery.cancel_scope.cancel()

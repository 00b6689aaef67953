"""A client crashes with uncommitted work, and its successor process loses nothing.

One client works against the fake leader, mostly under the write lease, and records acknowledged
operations in a handoff log.  It crashes between two operations or during recovery, and replies of
the leader are lost.  The next process must find exactly the acknowledged state.
"""

import errno
import os
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.recovery import SessionRecovery
from dfs.errors import FsError
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.session_log import LoggedSessions
from dfs.system import linux
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered
from tests.unit.client.support import filesystem, new_leader

LIVES, STEPS = 8, 60


async def content(fs):
    """Name -> bytes of all files."""
    found = {}
    for entry in await fs.list(ROOT_INO, limit=1000):
        name, attr = entry[0], entry[2]
        handle = await fs.open(attr.ino)
        found[name] = bytes(await fs.read(handle, 0, 1 << 20))
        assert len(found[name]) == attr.size
        await fs.release(handle)
    return found


async def work(fs, random, model):
    """Random operations, each noted once it is acknowledged."""
    handles = {}
    for _ in range(random.randrange(STEPS)):
        name = b"f%d" % random.randrange(6)
        x = random.random()
        if name not in model:
            _, handles[name] = await fs.create(ROOT_INO, name, 0o644)
            model[name] = b""
        elif x < 0.5:
            if name not in handles:
                attr = await fs.lookup(ROOT_INO, name)
                handles[name] = await fs.open(attr.ino, writable=True)
            at, data = random.randrange(9000), random.randbytes(random.choice((1, 300, 20_000)))
            await fs.write(handles[name], at, data)
            old = model[name].ljust(at, b"\0")
            model[name] = old[:at] + data + old[at + len(data) :]
        elif x < 0.65:
            size = random.randrange(12_000)
            await fs.setattr((await fs.lookup(ROOT_INO, name)).ino, size=size)
            model[name] = model[name][:size].ljust(size, b"\0")
        elif x < 0.75:
            other = b"f%d" % random.randrange(6)
            await fs.rename(ROOT_INO, name, ROOT_INO, other)
            if other != name:
                handles.pop(other, None)
                model[other] = model.pop(name)
                if name in handles:
                    handles[other] = handles.pop(name)
        elif x < 0.82:
            await fs.unlink(ROOT_INO, name)
            del model[name]
            handles.pop(name, None)
        elif x < 0.9 and name in handles:
            await fs.fsync(handles[name])
        elif name in handles:
            await fs.release(handles.pop(name))
        if random.random() < 0.3:
            await trio.sleep(random.choice((0.001, 0.04, 0.3, 1.2)))


def slow(write, random):
    """Commits are interleaved with the writes."""

    async def slowly(*args, **options):
        await write(*args, **options)
        await trio.sleep(random.choice((0, 0.3, 1.5)))

    return slowly


async def live(seed):
    """Return the violations that the clients of one schedule find."""
    random, leader, model = Random(seed), new_leader(), {}
    leader.delegates = random.random() < 0.8
    file = linux.memfd_create("handoff")
    try:
        for life in range(LIVES):
            handoff = HandoffLog(file, 1 << 22)
            sessions = LoggedSessions(handoff, SessionRecovery())
            options = {"flush": False, "delegate": True, "succession": sessions}
            async with filesystem(leader, seed=seed * 100 + life, **options) as fs:
                changes = LoggedChanges(handoff)
                fs.files.dirty.recorder = changes
                fs.session.set_change_recorder(changes)
                restore = partial(
                    changes.restore,
                    fs,
                    sessions.last_commit,
                    lambda _, h=sessions: h.take_ownership(),
                )
                if life and random.random() < 0.25:
                    fs.files.writeback.write = slow(fs.files.writeback.write, random)
                    with trio.move_on_after(random.uniform(0, 4)):
                        await restore()
                    continue
                known = await restore()
                sessions.finish_recovery()
                if life and not known:
                    return f"life {life}: the home does not know the session before"
                found = await content(fs)
                if found != model:
                    names = [n for n in {*found, *model} if found.get(n) != model.get(n)]
                    return f"life {life}: {names} differ"
                fs.rpc.lose_answer = random.choice((0, 0, 0.2))
                fs.rpc.delay = random.choice((0, 0, 0.3))
                await work(fs, random, model)
    except FsError as e:
        return f"{errno.errorcode[e.errno]}: {e}"
    finally:
        os.close(file)
    return None


@pytest.mark.parametrize("block", tiered(range(4)))
async def test_acknowledged_writes_survive_client_crashes(block):
    for seed in range(block * 4, block * 4 + 4):
        assert await live(seed) is None, seed


def forgetful(self, ino, upto):
    """A mutant that assumes that a commit covers all writes made before it ended."""
    numbers = self._written.pop(ino, ())
    self._handoff.drop(RecordKind.WRITE, *numbers)


MUTANTS = {
    "a commit covers what was written meanwhile": (LoggedChanges, "data_committed", forgetful),
    "a commit covers what is not restored yet": (
        LoggedChanges,
        "position",
        lambda self, _=0: self._last,
    ),
    "operations are not kept": (LoggedChanges, "operation_applied", lambda *_: None),
    "writes are not kept": (LoggedChanges, "data_written", lambda *_: None),
}


@pytest.mark.slow
@pytest.mark.sweep([1000])
async def test_any_life(seed):
    assert await live(seed) is None


SEEDS = {
    "a commit covers what was written meanwhile": 24,
    "a commit covers what is not restored yet": 24,
    "operations are not kept": 1,
    "writes are not kept": 0,
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutants_are_caught(mutant, monkeypatch):
    def trial(seed):
        found = run_seeded(live, seed, seed=seed)
        return [] if found is None else [found]

    monkeypatch.setattr(*MUTANTS[mutant])
    expect_violation(trial, SEEDS[mutant], "] differ")  # files differ from what was acknowledged

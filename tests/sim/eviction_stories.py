"""Steps that the tests of evictions, fences and failover share."""

import contextlib
import itertools
from math import inf

import trio

from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session
from dfs.errors import FsError, leaves
from dfs.monitor.fences import FenceTracker
from dfs.volume.grants.evictions import eviction_behind
from tests.sim.client_scene import lease_whole_volume, locked_file
from tests.sim.lease_stories import lease, mkdir, sync_through_witnesses
from tests.sim.oplock_stories import share

HOLDS = ("volume", "subtree", "oplocks", "exclusive")


FAULTS = ("none", "partition", "failover", "restart")


async def restart_all_nodes(world):
    for machine in world.machines:
        machine.crash()
    await trio.sleep(1)
    for machine in world.machines:
        await machine.start()


async def start_holder(scene, holds, *, hard):
    """Mount the future victim, which holds a lease on a directory and a lock on a file in it."""
    options = {"deadline": inf} if hard else {}
    options["after_conflict"] = AfterConflict.REOPEN  # Only the eviction may keep it out.
    victim = await scene.mount("victim", mode="rwx" if holds == "exclusive" else "rw", **options)
    directory = await mkdir(victim, b"work")
    if holds in ("subtree", "oplocks"):
        peer = await scene.mount("peer")
        await trio.sleep(2)
        await (lease if holds == "subtree" else share)(victim, directory)
        if holds == "oplocks":
            await share(peer, directory)
    else:
        await lease_whole_volume(victim)
    locked, _ = await locked_file(victim, b"locked", directory)
    await sync_through_witnesses(victim, directory)
    assert victim.session.sid in victim.session._state.lease_table.writers
    return victim, directory, locked


async def write_until_refused(fs, directory, synced):
    with contextlib.suppress(FsError):
        for n in itertools.count():
            name = b"file%d" % n
            _, handle = await fs.create(directory, name, 0o644)
            await fs.write(handle, 0, name)
            await fs.fsync(handle)
            synced.append(name)
            await fs.release(handle)
            await trio.sleep(0.1)


async def inject(scene, fault, random):
    await trio.sleep(random.choice((0, 0.01, 0.1, 3)) * random.random())
    if fault == "restart":
        await restart_all_nodes(scene.world)
    elif fault == "failover":
        (leader := scene.leader()).crash()
        await trio.sleep(5)
        await leader.start()


async def active_fences(scene):
    survey = await FenceTracker(scene.operator).survey()
    return {host: fences[scene.info.volume_id] for host, fences in survey.fences.items()}


async def refusal(scene, name, mode="rw", since=0):
    """Open and close a session. Returns the message of an eviction, or ""."""
    recovery = SessionRecovery()
    recovery.since = since
    cluster, volume = scene.world.connect("opener"), scene.info.volume_id
    session = Session(cluster, volume, mode=mode, name=name, succession=recovery)
    message = ""
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(session.run)
            await session.close()
            nursery.cancel_scope.cancel()
    except* FsError as group:
        message = str(eviction_behind(next(leaves(group))))
    return message

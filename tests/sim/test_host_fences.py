"""A fence keeps a host's clients out for good, and a displaced exclusive mount never returns."""

import contextlib
import itertools
from math import inf
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import fence_host, lift_fence
from dfs.client.session.naming import make_session_name, parse_session_name
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import open_session
from dfs.errors import FsError, InUse, leaves
from dfs.volume.grants.evictions import eviction_behind, host_of
from dfs.volume.grants.host_fences import fence_covers, session_host
from dfs.volume.records.session_kinds import WorkerName
from tests.sim.client_scene import name_on, play, simulated
from tests.sim.eviction_stories import (
    FAULTS,
    HOLDS,
    active_fences,
    inject,
    refusal,
    restart_all_nodes,
    start_holder,
    write_until_refused,
)
from tests.sim.lease_stories import lingering, mark, mkdir, require_consistent
from tests.sim.surviving_mounts import surviving
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file

pytestmark = pytest.mark.full


async def fence(scene, host):
    while not await fence_host(scene.operator, scene.info.volume_id, host, timeout=60):  # noqa: ASYNC110 - the leader is asked
        await trio.sleep(1)


async def lift(scene, host):
    seq = (await active_fences(scene))[host]
    await lift_fence(scene.operator, scene.info.volume_id, host, seq, timeout=60)


def fence_a_writer(holds, fault, seed):
    """The victim learns nothing until the fence is lifted, and may have lost its session before."""

    async def story(scene):
        world, random, synced = scene.world, Random(seed), []
        with mock.patch("dfs.client.session.naming.machine_name", return_value="lost"):
            victim, directory, _ = await start_holder(scene, holds, hard=True)
        world.nursery.start_soon(write_until_refused, victim, directory, synced)
        await trio.sleep(0.5 + random.random())
        world.network.isolate("victim")
        if seed % 2:
            await trio.sleep(20)
            await mkdir(await scene.mount("rival"), b"rival", directory)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject, scene, fault, random)
            await fence(scene, "lost")
        heir = await scene.mount("heir")
        assert "is fenced off" in await refusal(scene, name_on("lost", "new")), "admitted"
        if fault == "restart":  # The fence must then be in a checkpoint.
            for n in range(3):
                await mkdir(heir, b"checkpoint%d" % n)
                await mark(heir)
            await restart_all_nodes(world)
            await trio.sleep(10)
        before = await heir.getattr(directory)
        await lift(scene, "lost")
        assert await refusal(scene, name_on("lost", "new")) == ""
        world.network.heal()
        await trio.sleep(10)
        with trio.fail_after(60), contextlib.suppress(FsError):
            await mkdir(victim, b"late")
            await victim.session.commit_pending()
        assert await heir.find(ROOT_INO, b"late") is None, "came back"
        assert (await heir.getattr(directory)).mtime == before.mtime, "came back"
        assert synced
        for name in synced:
            assert await read_file(heir, (await heir.find(directory, name)).ino) == name
        await require_consistent(heir)

    with (
        lingering(),
        mock.patch("dfs.client.session.leases.subtree_leases.SHARED_IDLE_TIMEOUT", 600),
    ):
        play(story, seed, delay=(0.001, 0.01))


CASES = [*itertools.product(HOLDS, (fault for fault in FAULTS if fault != "partition"))]


@pytest.mark.parametrize(("seed", "case"), [*enumerate(CASES)], ids=str)
def test_a_client_from_before_the_fence_stays_out_after_it_is_lifted(seed, case):
    fence_a_writer(*case, seed)


@pytest.mark.mutant
def test_the_mutant_whose_clients_forget_their_admission_is_found():
    with mock.patch.object(SessionRecovery, "note_admitted"):
        expect_violation(
            lambda seed: fence_a_writer("volume", "none", seed), 1, "came back", seeds=range(20)
        )


@simulated
async def test_a_fence_ends_the_live_clients_of_one_host_at_once(scene):
    victim = await scene.mount("victim", name=name_on("node1", "mount /a on node10"), deadline=inf)
    other = await scene.mount("other", name=name_on("node10", "mount /a on node1"))
    with trio.fail_after(5):
        await fence(scene, "node1")
    with pytest.raises(FsError, match="host node1 was fenced off volume v"):
        await mkdir(victim, b"late")
    await mkdir(other, b"works")
    assert await refusal(scene, "a worker on node1") == ""


@simulated
async def test_a_delayed_request_lifts_no_later_fence(scene):
    await fence(scene, "node")
    first = await active_fences(scene)
    await fence(scene, "node")
    assert await active_fences(scene) == first
    await lift(scene, "node")
    assert await active_fences(scene) == {}
    await fence(scene, "node")
    await lift_fence(scene.operator, scene.info.volume_id, "node", first["node"], timeout=60)
    assert "dfs client unfence node" in await refusal(scene, name_on("node", "new"))


@simulated
async def test_the_next_process_of_a_surviving_mount_is_refused_after_a_lifted_fence(scene):
    async with surviving(scene.world, "mount") as (mount,):
        host = host_of(mount.fs.session.name)
        mount.kill()
        await fence(scene, host)
        await lift(scene, host)
        errors = []
        try:
            await mount.start()
        except* FsError as group:
            errors = [*leaves(group)]
        assert errors
        assert all(map(eviction_behind, errors))


def displace(mode, name):
    async def story(scene):
        own, volume = name_on("old", "mount"), scene.info.volume_id
        async with open_session(scene.operator, volume, mode="rwx", name=own) as session:
            since = session.admitted_at
        assert await refusal(scene, own, "rwx", since) == ""
        assert await refusal(scene, name, mode) == ""
        await restart_all_nodes(scene.world)
        found.append(await refusal(scene, own, "rwx", since))
        assert await refusal(scene, name_on("old", "new mount"), "rwx") == ""

    found = []
    play(story)
    return found[0]


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("host", ["old", "new"])
def test_an_exclusive_mount_does_not_return_after_another_writer(host, mode):
    assert "another client has opened volume v for writing" in displace(
        mode, name_on(host, "rival")
    )


@pytest.mark.parametrize(
    ("mode", "name"),
    [("ro", "a reader"), ("rwx", WorkerName.YIELDING), ("rw", WorkerName.COLLECTOR)],
)
def test_an_exclusive_mount_returns_after_clients_that_change_no_content(mode, name):
    assert displace(mode, name) == ""


@pytest.mark.parametrize("name", ["the collector", "erasure conversion"])
def test_an_exclusive_mount_does_not_return_after_a_program_that_is_named_like_a_worker(name):
    assert "another client has opened volume v for writing" in displace("rw", name)


@simulated
async def test_a_writer_displaces_an_exclusive_mount_that_an_older_leader_has_admitted(scene):
    assert await refusal(scene, name_on("new", "rival")) == ""
    assert "another client" in await refusal(scene, name_on("old", "mount"), "rwx", since=1)


@simulated
async def test_the_refusal_of_a_second_writer_names_the_command_that_frees_the_volume(scene):
    await scene.mount("holder", mode="rwx")
    (client,) = (await scene.clients()).values()
    with pytest.raises(InUse, match=f"`dfs client evict {client.id}`"):
        async with open_session(scene.operator, scene.info.volume_id, mode="rwx"):
            pass


def test_long_host_names_stay_distinct():
    machines = ["n" * 64, "n" * 64 + "a", "n" * 64 + "b"]
    assert len({*map(session_host, machines)}) == 3
    for machine in machines:
        with mock.patch("dfs.client.session.naming.machine_name", return_value=machine):
            name = make_session_name("mount /" + "p" * 200, 10**18)
        assert host_of(name) == parse_session_name(name).host == session_host(machine)


def test_a_fence_covers_the_shortened_name_of_release_0_4():
    machine = "n" * 64 + "a"
    assert fence_covers(session_host(machine), machine[:64])
    assert not fence_covers(session_host(machine), session_host("n" * 64 + "b"))

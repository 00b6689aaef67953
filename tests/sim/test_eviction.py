"""An evicted client loses no synced write, serves no stale data, and stays out."""

import contextlib
import errno
import itertools
from functools import partial
from random import Random
from unittest import mock

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import evict_client, list_clients
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import open_session
from dfs.client.session.state import SessionState
from dfs.errors import FsError, InvalidArgument, NotFound, leaves
from dfs.metadata.leader.commit.generations import IntentGenerations
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.s3.errors import S3Error
from dfs.s3.volumes import GatewayVolumes
from dfs.volume.grants.evictions import client_of, eviction_behind, refusal_of_open, with_eviction
from tests.sim.client_scene import FLOCK, play, simulated
from tests.sim.eviction_stories import (
    FAULTS,
    HOLDS,
    inject,
    restart_all_nodes,
    start_holder,
    write_until_refused,
)
from tests.sim.lease_stories import (
    lingering,
    mark,
    mkdir,
    require_consistent,
)
from tests.sim.surviving_mounts import surviving
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file

pytestmark = pytest.mark.full


async def evict(scene, fs):
    await evict_client(scene.operator, scene.info, client_of(fs.session.name), timeout=60)


async def evict_a_writer(scene, holds, fault, seed, *, hard=False, cut_off=False):
    """Evict a client in the middle of its writes, and judge what its programs and others see."""
    world, random, synced = scene.world, Random(seed), []
    victim, directory, locked = await start_holder(scene, holds, hard=hard)
    world.nursery.start_soon(write_until_refused, victim, directory, synced)
    await trio.sleep(0.5 + random.random())
    if cut_off or fault == "partition":
        world.network.isolate("victim")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inject, scene, fault, random)
        await evict(scene, victim)
        assert "victim" not in await scene.clients(), "still open"

    began = trio.current_time()
    heir = await scene.mount("heir")
    handle = await heir.open(locked, writable=True)
    await heir.lock(handle, FLOCK, wait=False)
    await heir.setattr(locked, mode=0o600)
    await heir.session.commit_pending()
    assert trio.current_time() - began < SESSION_TIMEOUT / 2, "others had to wait"
    await trio.sleep(2)  # An open file may be 1.5 s out of date in any mount.
    with trio.move_on_after(0.5), contextlib.suppress(FsError):
        assert (await victim.getattr(locked)).mode == 0o600, "stale read"
    assert synced
    for name in synced:
        attr = await heir.find(directory, name)
        assert attr is not None, "synced write lost"
        assert await read_file(heir, attr.ino) == name, "synced write lost"

    if fault == "restart":  # The eviction must then be in a checkpoint, and no longer in an entry.
        for n in range(3):
            await mkdir(heir, b"checkpoint%d" % n)
            await mark(heir)
        await restart_all_nodes(world)
    world.network.heal()
    await trio.sleep(8)
    assert "victim" not in await scene.clients(), "came back"
    with trio.fail_after(60), pytest.raises(FsError) as refused:
        await mkdir(victim, b"late")
    assert await heir.find(ROOT_INO, b"late") is None, "came back"
    await require_consistent(heir)
    return refused.value


def run_eviction(holds, fault, seed, **options):
    errors = []

    async def story(scene):
        errors.append(await evict_a_writer(scene, holds, fault, seed, **options))

    # Synced changes stay on the witnesses, and leases stay with their holders.
    with (
        lingering(),
        mock.patch("dfs.client.session.leases.subtree_leases.SHARED_IDLE_TIMEOUT", 600),
    ):
        play(story, seed, delay=(0.001, 0.01))
    return errors[0]


@pytest.mark.parametrize(("seed", "case"), [*enumerate(itertools.product(HOLDS, FAULTS))], ids=str)
def test_an_evicted_lease_holder_loses_no_synced_write_and_stays_out(seed, case):
    hard, cut_off = (seed + seed // 4) % 2 == 1, seed % 4 > 1 and seed % 3 > 0
    error = run_eviction(*case, seed, hard=hard, cut_off=cut_off)
    assert error.errno == errno.EIO
    assert "an operator has evicted this client (v/" in str(error)


def test_a_client_that_does_not_know_evictions_is_kept_out_too():
    with mock.patch.object(SessionState, "end_if_evicted"):  # as in release 0.3
        error = run_eviction("volume", "none", 1)
    assert (error.errno, "has evicted this client" in str(error)) == (errno.EACCES, True)


def without_replay():
    real = IntentGenerations.needs_replay

    def needs_replay(self, core, request):
        return real(self, core, request) and not core.evicted

    return mock.patch.object(IntentGenerations, "needs_replay", needs_replay)


LEADER = "dfs.metadata.leader"
MUTANTS = {
    "no replay of intents": (without_replay, "synced write lost"),
    "no wait for the lease": (
        partial(mock.patch, f"{LEADER}.service.SESSION_TIMEOUT", 0),
        "stale read",
    ),
}


def expect_in_a_partition(violation):
    expect_violation(
        lambda seed: run_eviction("volume", "partition", seed), 1, violation, seeds=range(20)
    )


@pytest.mark.mutant
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_mutant_is_found(mutant):
    broken, violation = MUTANTS[mutant]
    with broken():
        expect_in_a_partition(violation)


@pytest.mark.mutant
def test_the_mutant_that_only_closes_the_session_is_found():
    with (
        mock.patch(f"{LEADER}.control.refusal_of_open", return_value=None),
        mock.patch.object(SessionState, "end_if_evicted"),
    ):
        expect_in_a_partition("came back")


@simulated
async def test_a_responsive_client_is_evicted_at_once_and_may_open_under_a_new_name(scene):
    victim, _, _ = await start_holder(scene, "volume", hard=False)
    with trio.fail_after(2):
        await evict(scene, victim)
        await evict(scene, victim)
    await mkdir(await scene.mount("victim, mounted again"), b"new")


@simulated
async def test_an_eviction_completes_without_the_command(scene):
    victim, _, _ = await start_holder(scene, "volume", hard=False)
    scene.world.network.isolate("victim")
    with trio.move_on_after(1):
        await evict(scene, victim)
    assert (await scene.clients())["victim"].evicted
    await trio.sleep(2 * SESSION_TIMEOUT)
    assert not await scene.clients()


@simulated
async def test_the_next_process_of_a_surviving_mount_is_refused(scene):
    async with surviving(scene.world, "mount") as (mount,):
        mount.kill()
        await evict(scene, mount.fs)
        await trio.sleep(5)
        try:
            await mount.start()
        except* FsError as group:
            errors = [*leaves(group)]
        assert all(map(eviction_behind, errors))
    assert not await scene.clients()


@simulated
async def test_a_client_with_a_long_path_host_and_user_name_can_be_evicted(scene):
    with mock.patch("dfs.client.session.naming.machine_name", return_value="h" * 64):
        name = make_session_name(f"mount /{'p' * 200}", scene.world.clock.time_ns())
    user = scene.world.connect("user")
    user.rpc.grants = Grants(b"k", volumes={scene.info.volume_id: ("v", True)}, user="u" * 63)
    async with open_session(user, scene.info.volume_id, name=name):
        (client,) = (await scene.clients()).values()
        assert client.host == "h" * 64
        await evict_client(scene.operator, scene.info, client_of(name), timeout=60)


@simulated
async def test_a_client_whose_session_has_already_ended_is_kept_out_with_force(scene):
    victim, directory, _ = await start_holder(scene, "volume", hard=False)
    scene.world.network.isolate("victim")
    await mkdir(victim, b"stranded", directory)
    heir = await scene.mount("heir")  # It ends the session of the silent lease holder.
    with pytest.raises(NotFound, match="--force"):
        await evict(scene, victim)
    for name in (victim.session.name, victim.session.name, "worker"):
        await evict_client(scene.operator, scene.info, client_of(name), timeout=60, force=True)
    scene.world.network.heal()
    await trio.sleep(8)
    assert victim.session.eviction is not None
    assert await heir.find(directory, b"stranded") is None
    await scene.mount("worker", name="worker")  # A name without a process is never refused.


@simulated
async def test_a_volume_remembers_each_eviction_until_an_operator_lets_it_forget(scene):
    first, second, third = [await scene.mount(name) for name in ("first", "second", "third")]
    request = partial(evict_client, scene.operator, scene.info, timeout=60)
    with (
        mock.patch("dfs.volume.grants.evictions.MAX_EVICTIONS", 2),
        mock.patch(f"{LEADER}.eviction.MAX_EVICTIONS", 2),
    ):
        for fs in (first, second, first):
            await evict(scene, fs)
        oldest = client_of(first.session.name).hex()
        for force in (False, True):
            with pytest.raises(InvalidArgument, match=f"--forget-oldest, which lets v/{oldest}"):
                await request(client_of(third.session.name), force=force)
        await mkdir(third, b"not evicted")
        assert await is_refused(scene, scene.operator, first.session.name)
        await request(client_of(third.session.name), forget_oldest=True)
    names = [fs.session.name for fs in (first, second, third)]
    assert [await is_refused(scene, scene.operator, name) for name in names] == [False, True, True]


async def is_refused(scene, cluster, name):
    try:
        async with open_session(cluster, scene.info.volume_id, mode="ro", name=name):
            return False
    except FsError as e:
        return eviction_behind(e) is not None


@simulated
async def test_a_user_who_claims_the_same_name_is_evicted_alone(scene):
    fs, user = await scene.mount("mount"), scene.world.connect("user")
    name, volume = fs.session.name, scene.info.volume_id
    user.rpc.grants = Grants(b"k", volumes={volume: ("v", False)}, user="ann")
    async with open_session(user, volume, mode="ro", name=name):
        listed = await list_clients(scene.operator, scene.info, timeout=20)
        (ann,) = (bytes.fromhex(each.id[2:]) for each in listed if each.user == "ann")
        await evict_client(scene.operator, scene.info, ann, timeout=60)
    await mkdir(fs, b"still works")
    assert await is_refused(scene, user, name)
    assert not await is_refused(scene, scene.operator, name)
    assert refusal_of_open(with_eviction({}, ann, ()), name), "a node of 0.3 adds no owner"


@simulated
async def test_an_evicted_s3_gateway_stays_out(scene):
    gateway = GatewayVolumes(scene.world.connect("gateway"), scene.world.nursery, 20)

    async def request(*, write):
        async with gateway.use(scene.info, write=write):
            await trio.sleep(2)

    await request(write=False)
    await request(write=True)
    (client,) = {each.id for each in await list_clients(scene.operator, scene.info, timeout=20)}
    await evict_client(scene.operator, scene.info, bytes.fromhex(client[2:]), timeout=60)
    for write in (True, False):
        with pytest.raises(S3Error, match=r"has evicted this gateway .* restart"):
            await request(write=write)

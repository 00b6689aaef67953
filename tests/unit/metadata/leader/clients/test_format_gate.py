"""A volume gets format 6 only while its clusters and its clients can read it."""

import contextlib
from itertools import product
from random import Random

import pytest
import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.registry import create_volume
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.errors import InvalidArgument
from dfs.metadata.geo_host import GeoHost
from dfs.metadata.leader.service import EXPIRY_LOOK
from dfs.rpc import calls
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.wrapping import wrapped
from dfs.version import VERSION
from dfs.volume.records.session_kinds import WorkerName
from dfs.wire.methods.session_rpc import (
    OPEN,
    SUCCEED,
    TAKE,
    OpenRequest,
    SucceedRequest,
    TakeRequest,
)

REVIEW = EXPIRY_LOOK + 3  # seconds after which the leader has looked at an idle volume


class Stage:
    def __init__(self, world, volume, permit):
        self.world = world
        self.volume = volume
        self.permit = permit

    def session(self, name, *, older=False, mode="rw"):
        cluster = self.world.connect(name)
        if older:
            cluster.rpc.release = "0.5.0"
        return open_session(cluster, self.volume, name=name, mode=mode)

    async def fail_over(self, session):
        await force_checkpoint(session.cluster, self.volume)
        leader = session.statistics()["owner"]
        next(m for m in self.world.machines if m.number == leader).crash()
        await trio.sleep(2 * REVIEW)
        assert session.statistics()["owner"] != leader


@contextlib.asynccontextmanager
async def staged(permit):
    async with make_whole_cluster(Random(1)) as world:
        with wrapped([(GeoHost, "peers_accept_format_6", lambda *_: None)]):
            info = await create_volume(world.connect("operator"), "v")
        stage = Stage(world, info.volume_id, permit)
        with wrapped([(GeoHost, "peers_accept_format_6", lambda *_: stage.permit)]):
            yield stage


async def test_an_open_session_follows_the_permit_and_an_unknown_one_changes_nothing():
    async with staged(False) as stage, stage.session("new") as new:
        for permit, allowed in ((None, False), (True, True), (None, True), (False, False)):
            stage.permit = permit
            await trio.sleep(REVIEW)
            assert new.allows_format_6 == allowed


async def test_an_older_session_holds_the_format_back_even_across_a_failover():
    async with staged(False) as stage, stage.session("new") as new:
        async with stage.session("old", older=True, mode="ro") as old:
            stage.permit = True
            await trio.sleep(REVIEW)
            assert not new.allows_format_6
            seq = new.view.seq
            await stage.fail_over(new)
            assert not new.allows_format_6
            assert new.view.seq <= seq + 2  # Only the mark and the checkpoint have followed.
            await old.refresh()
        await trio.sleep(REVIEW)
        assert new.allows_format_6


async def test_the_format_outlasts_a_checkpoint_and_a_failover():
    async with staged(True) as stage, stage.session("new") as new:
        stage.permit = None
        await stage.fail_over(new)
        async with stage.session("later") as later:
            assert new.allows_format_6
            assert later.allows_format_6


async def test_readers_and_housekeeping_do_not_begin_the_format():
    async with (
        staged(True) as stage,
        stage.session("reader", mode="ro") as reader,
        stage.session(WorkerName.COLLECTOR),
    ):
        await trio.sleep(REVIEW)
        assert not reader.allows_format_6


@pytest.mark.parametrize("release", ["", "0.3.0", "0.5.0"])
async def test_after_the_switch_no_node_opens_a_session_for_an_older_release(release):
    both = f"runs dfs {release or '0.2 or earlier'}, but the cluster runs dfs {VERSION}"
    async with staged(True) as stage:
        old = stage.world.connect("old")
        old.rpc.release = release
        nonce = bytes(16)
        for node, volume in product(old.get_map().nodes, (stage.volume, SYSTEM_VOLUME)):
            for method, request in (
                (OPEN, OpenRequest(volume, mode="ro", nonce=nonce, name="old")),
                (TAKE, TakeRequest(volume, nonce=nonce, name="old")),
                (SUCCEED, SucceedRequest(volume, mode="rw", nonce=nonce, name="old", before=())),
            ):
                with pytest.raises(InvalidArgument, match=both):
                    await calls.call(old.rpc, node.metadata_addr, method, request, timeout=5)
        old.rpc.release = "0.6.0"
        async with open_session(old, stage.volume) as session:
            await session.refresh()


async def test_each_leader_names_a_dead_session_that_holds_the_format_back_once(caplog):
    async with staged(False) as stage, stage.session("dead", older=True, mode="ro"):
        stage.permit = True
        stage.world.network.isolate("dead")
        async with stage.session("new") as new:
            await trio.sleep(5 * REVIEW)
            await stage.fail_over(new)
            await trio.sleep(5 * REVIEW)
            assert not new.allows_format_6
        stage.world.network.heal()
    assert caplog.text.count("format 6 waits for the client 'dead'") == 2

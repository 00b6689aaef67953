"""Concurrent CSI controller calls, each in a driver process of its own that may be killed.

The orchestrator repeats a call until it succeeds or its source is not found. It later deletes what
was acknowledged, and nothing else. Every other error that it would take as final fails the test.
"""

import contextlib
import itertools
from collections import Counter
from contextvars import ContextVar
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import grpc
import pytest
import trio

from dfs.client.encryption import new_key
from dfs.client.registry import Registry, open_registry
from dfs.client.session.requests.volume_deletion import mark_volume_deleted
from dfs.client.session.session import Session, open_session
from dfs.client.snapshots import delete_snapshot
from dfs.client.volumes.settings import read_settings
from dfs.csi import server
from dfs.csi.late_calls import CALLER_WAITS
from dfs.csi.named_locks import NamedLocks
from dfs.csi.oversized import ALLOW_OVERSIZE, OversizePolicy
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused, as_refusal
from dfs.csi.snapshots import SnapshotController, find_snapshots, snapshot_message
from dfs.csi.volumes import VolumeController
from dfs.errors import AlreadyExists, DfsError, InUse, NoQuorum
from dfs.monitor.poller import ClusterMonitor
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items

pytestmark = pytest.mark.full

PROCESS = ContextVar("the connection of the driver that serves the call")
WRITER = {"mount": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
RETRIED = ("ABORTED", "UNAVAILABLE", "FAILED_PRECONDITION")
MIB = 1 << 20
PAUSE = 0.3  # seconds for which a process may stall around a transaction
ACTIONS = ("delete", "delete_snapshot", "snapshot", "clone", "restore", "expand")


class Orchestrator:
    def __init__(self, world, volumes, random):
        self.world = world
        self.volumes = volumes
        self.random = random
        self.oversize = ALLOW_OVERSIZE
        self.outcomes = Counter()
        self._numbers = itertools.count()

    async def call(self, method, lifetime=inf, **fields):
        """Return the reply, or None if the process is killed first."""
        cluster = self.world.connect(f"driver{next(self._numbers)}")
        PROCESS.set(cluster)
        locks = NamedLocks()
        services = VolumeController(Path(), locks, self.oversize), SnapshotController(Path(), locks)
        handler = getattr(services["Snapshot" in method], snake_case(method))
        with contextlib.closing(cluster.rpc), trio.move_on_after(lifetime):
            return await handler(CLASSES[f"{method}Request"](**fields))
        return None

    async def retried(self, method, **fields):
        """Return the reply, or None for NOT_FOUND."""
        for _ in range(20):
            lifetime = self.random.choice((inf, self.random.uniform(0, 3 * PAUSE)))
            try:
                if (reply := await self.call(method, lifetime, **fields)) is not None:
                    return reply
                code = "killed"
            except (DfsError, Refused) as e:
                code = as_refusal(e).code
                if code == "NOT_FOUND" and not method.startswith("Delete"):
                    return None
                if code not in RETRIED:
                    raise
            self.outcomes[code] += 1
            await trio.sleep(self.random.uniform(0, 3 * PAUSE))
        pytest.fail(f"{method} never ends")

    async def create(self, name, size=MIB, **fields):
        return (await self.call("CreateVolume", **claim(name, size, **fields)))["volume"][
            "volume_id"
        ]

    async def snapshot(self, name, volume):
        reply = await self.call("CreateSnapshot", name=name, source_volume_id=volume)
        return reply["snapshot"]["snapshot_id"]

    async def names(self):
        return [info.name for info in await self.volumes.list()]


def snake_case(name):
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in name).lstrip("_")


def claim(name, size=MIB, **fields):
    room = {"required_bytes": size}
    return {"name": name, "capacity_range": room, "volume_capabilities": [WRITER], **fields}


def from_snapshot(snapshot):
    return {"volume_content_source": {"snapshot": {"snapshot_id": snapshot}}}


@contextlib.asynccontextmanager
async def orchestrated(monkeypatch, seed=1):
    random = Random(seed)

    async def stalling(transact, op):
        await trio.sleep(random.choice((0, random.uniform(0, PAUSE))))
        result = await transact(op)
        await trio.sleep(random.choice((0, random.uniform(0, PAUSE))))
        return result

    @contextlib.asynccontextmanager
    async def registry(*_):
        async with open_registry(PROCESS.get()) as volumes:
            volumes.session.transact = partial(stalling, volumes.session.transact)
            yield volumes

    monkeypatch.setattr("dfs.csi.volumes.registry", registry)
    monkeypatch.setattr("dfs.csi.snapshots.registry", registry)
    async with (
        make_whole_cluster(random) as world,
        open_registry(world.connect("operator")) as volumes,
    ):
        yield Orchestrator(world, volumes, random)


async def race(co, actions):
    volume = await co.create("v")
    has_snapshot = {"delete_snapshot", "restore"} & {*actions}
    old = await co.snapshot("old", volume) if has_snapshot else ""
    volumes = set() if "delete" in actions else {volume}
    snapshots = {old} if old and "delete_snapshot" not in actions else set()
    own = {"volume_id": volume}
    calls = {
        "delete": ("DeleteVolume", own),
        "delete_snapshot": ("DeleteSnapshot", {"snapshot_id": old}),
        "snapshot": ("CreateSnapshot", {"name": "new", "source_volume_id": volume}),
        "clone": ("CreateVolume", claim("clone", 2 * MIB, volume_content_source={"volume": own})),
        "restore": ("CreateVolume", claim("restored", **from_snapshot(old))),
        "expand": ("ControllerExpandVolume", own | {"capacity_range": {"required_bytes": 2 * MIB}}),
    }

    async def act(action):
        method, fields = calls[action]
        await trio.sleep(co.random.uniform(0, PAUSE))
        reply = await co.retried(method, **fields)
        if reply is None:
            assert ("delete_snapshot" if action == "restore" else "delete") in actions
        elif "volume" in reply:
            volumes.add(reply["volume"]["volume_id"])
        elif "snapshot" in reply:
            snapshots.add(reply["snapshot"]["snapshot_id"])

    async with trio.open_nursery() as nursery:
        for action in actions:
            nursery.start_soon(act, action)
    listed = {snapshot_message(*x)["snapshot_id"] for x in await find_snapshots(co.volumes)}
    assert listed == snapshots, f"{actions} lost or leaked a snapshot"
    for number, snapshot in enumerate(sorted(snapshots)):
        volumes.add(await co.create(f"proof{number}", 2 * MIB, **from_snapshot(snapshot)))
    async with trio.open_nursery() as nursery:
        for each in sorted(volumes):
            await co.call("ControllerGetVolume", volume_id=each)
            nursery.start_soon(partial(co.retried, "DeleteVolume", volume_id=each))
        for each in sorted(snapshots):
            nursery.start_soon(partial(co.retried, "DeleteSnapshot", snapshot_id=each))
    assert await co.names() == [], f"{actions} leaked a volume"


async def test_no_pair_of_calls_leaks_or_loses_anything(monkeypatch):
    async with orchestrated(monkeypatch) as co:
        for pair in itertools.combinations_with_replacement(ACTIONS, 2):
            await race(co, pair)
        assert co.outcomes["killed"]


@pytest.mark.parametrize("seed", range(2, 5))
async def test_no_calls_beside_a_deletion_leak_or_lose_anything(monkeypatch, seed):
    async with orchestrated(monkeypatch, seed) as co:
        for _ in range(8):
            await race(co, ["delete", *co.random.choices(ACTIONS, k=4)])


async def test_a_snapshot_is_not_acknowledged_while_its_volume_ends(monkeypatch):
    async def after_a_snapshot(*args, **options):
        assert not await co.retried("CreateSnapshot", name="late", source_volume_id=volume)
        await mark_volume_deleted(*args, **options)

    async with orchestrated(monkeypatch) as co:
        volume = await co.create("v")
        monkeypatch.setattr("dfs.client.registry.mark_volume_deleted", after_a_snapshot)
        await co.call("DeleteVolume", volume_id=volume)
        assert await co.names() == []


def stall(monkeypatch, meanwhile, skip=0):
    """Run other calls before the current task's next transaction, or a later one."""
    original = Session.transact
    task = trio.lowlevel.current_task()
    uses = itertools.count()

    async def other_process():
        CALLER_WAITS.set(lambda: True)
        await meanwhile()

    async def stalled(*args, **options):
        if trio.lowlevel.current_task() is task and next(uses) == skip:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(other_process)
        return await original(*args, **options)

    monkeypatch.setattr(Session, "transact", stalled)


@pytest.mark.parametrize("kind", ["volume", "clone", "snapshot"])
@pytest.mark.parametrize("caller_leaves", [False, True])
async def test_a_stalled_call_does_not_revive_what_was_deleted(monkeypatch, kind, caller_leaves):
    async def create_and_delete():
        if kind == "snapshot":
            await co.call("DeleteSnapshot", snapshot_id=await create())
        else:
            await co.call("DeleteVolume", volume_id=await create())

    async with orchestrated(monkeypatch) as co:
        source = await co.create("v")
        content = {"volume": {"volume_id": source}}
        create = {
            "volume": partial(co.create, "new"),
            "clone": partial(co.create, "new", volume_content_source=content),
            "snapshot": partial(co.snapshot, "new", source),
        }[kind]
        if caller_leaves:  # The call has stalled before it could read anything.
            await create_and_delete()
        else:
            stall(monkeypatch, create_and_delete)
        token = CALLER_WAITS.set(lambda: not caller_leaves)
        with pytest.raises(Refused) as refusal:
            await create()
        CALLER_WAITS.reset(token)
        assert refusal.value.code == "ABORTED"
        assert await co.names() == ["v"]
        assert not await find_snapshots(co.volumes)
        await create()  # A new call may use the name again.


@pytest.mark.parametrize("late", ["expansion", "clone"])
@pytest.mark.parametrize("transactions", [0, 1])
async def test_a_stalled_call_does_not_undo_an_expansion(monkeypatch, late, transactions):
    async def expand(size):
        room = {"required_bytes": size}
        await co.call("ControllerExpandVolume", volume_id="clone", capacity_range=room)

    async with orchestrated(monkeypatch) as co:
        content = {"volume": {"volume_id": await co.create("v")}}
        clone = partial(co.create, "clone", volume_content_source=content)
        await clone()
        stall(monkeypatch, partial(expand, 3 * MIB), skip=transactions)
        await (clone() if late == "clone" else expand(2 * MIB))
        info = await co.volumes.find("clone")
        async with open_session(co.volumes.cluster, info.volume_id) as session:
            assert (await read_settings(session)).quota_bytes == 3 * MIB
        assert info.params["quota_bytes"] == 3 * MIB


@pytest.mark.parametrize("transactions", [1, 2])
async def test_a_stalled_clone_does_not_undo_later_settings(monkeypatch, transactions):
    async def repeat_and_modify():
        await clone()
        await co.call("ControllerModifyVolume", volume_id="c", mutable_parameters={"files": "900"})

    async with orchestrated(monkeypatch) as co:
        content = {"volume": {"volume_id": await co.create("v", parameters={"files": "100"})}}
        clone = partial(co.create, "c", volume_content_source=content)
        stall(monkeypatch, repeat_and_modify, skip=transactions)
        await clone()
        info = await co.volumes.find("c")
        async with open_session(co.volumes.cluster, info.volume_id) as session:
            assert (await read_settings(session)).quota_inodes == 900


@pytest.mark.realtime
async def test_a_handler_learns_that_its_caller_has_left(monkeypatch, tmp_path):
    began = trio.Event()
    left = trio.Event()

    async def probe(_):
        caller_waits = CALLER_WAITS.get()
        while caller_waits():
            began.set()
            await trio.sleep(0.01)
        left.set()
        return {}

    monkeypatch.setattr(server, "find_handlers", lambda _: {"Identity": {"Probe": probe}})
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve, f"{tmp_path}/s", ())
        with grpc.insecure_channel(f"unix:{tmp_path}/s") as channel, trio.fail_after(20):
            call = channel.unary_unary("/csi.v1.Identity/Probe").future(b"")
            await began.wait()
            call.cancel()
            await left.wait()
        nursery.cancel_scope.cancel()


async def test_two_volumes_never_get_snapshots_of_one_name(monkeypatch):
    async def take(volume):
        with contextlib.suppress(AlreadyExists):
            await co.snapshot("same", volume)

    async with orchestrated(monkeypatch) as co:
        async with trio.open_nursery() as nursery:
            for volume in [await co.create(name) for name in "ab"]:
                nursery.start_soon(take, volume)
        assert len(await find_snapshots(co.volumes)) == 1


async def test_an_interrupted_restore_outlives_its_source_and_has_its_last_key(monkeypatch):
    revoked = new_key(b"revoked")
    current = new_key(b"current")

    async def session_on(name):
        return open_session(co.volumes.cluster, (await co.volumes.find(name)).volume_id)

    async with orchestrated(monkeypatch) as co:
        await co.volumes.create_prepared("v", {"secret": revoked, "quota_bytes": MIB})
        snapshot = await co.snapshot("s", "v")
        async with await session_on("v") as session:
            await session.transact(lambda txn: txn.put(items.SECRET_KEY, current))
        with monkeypatch.context() as patch:
            patch.setattr(Registry, "finish", AsyncMock(side_effect=NoQuorum("interrupted")))
            with pytest.raises(NoQuorum):
                await co.create("copy", 2 * MIB, **from_snapshot(snapshot))
        await co.call("DeleteVolume", volume_id="v")
        await co.call("DeleteSnapshot", snapshot_id=snapshot)
        await co.create("copy", 2 * MIB, **from_snapshot(snapshot))
        async with await session_on("copy") as session:
            settings = await read_settings(session)
        assert (settings.quota_bytes, settings.secret) == (2 * MIB, current)


@pytest.mark.parametrize("mode", ["ro", "rwx"])
async def test_a_volume_keeps_its_name_until_its_client_is_dead(monkeypatch, mode):
    async with orchestrated(monkeypatch) as co:
        volume = await co.create("v")
        client = co.world.connect("pod")
        async with open_session(client, (await co.volumes.find("v")).volume_id, mode=mode):
            with pytest.raises(InUse):
                await co.call("DeleteVolume", volume_id=volume)
            assert await co.names() == ["v"]
            client.rpc.close()
            await co.call("DeleteVolume", volume_id=volume)
        assert await co.names() == []


async def checks(co):
    report = await ClusterMonitor(co.volumes.cluster).poll()
    return {check.code: check for check in report.checks}


async def test_health_reports_a_hidden_volume_once_it_has_no_snapshots(monkeypatch):
    async with orchestrated(monkeypatch) as co:
        await co.snapshot("s", await co.create("v", 1 << 60))
        assert "v" in (await checks(co))["CLAIMS_EXCEED_DISKS"].details
        await co.call("DeleteVolume", volume_id="v")
        assert not {"VOLUME_LEFT_BEHIND", "CLAIMS_EXCEED_DISKS"} & {*await checks(co)}
        (hidden,) = await co.names()
        assert not await co.retried("CreateSnapshot", name="late", source_volume_id=hidden)
        await delete_snapshot(co.volumes, hidden, "s")
        (advice,) = (await checks(co))["VOLUME_LEFT_BEHIND"].commands
        assert str(advice) == f"dfs volume delete {hidden}"


async def test_a_claim_beyond_the_cluster_gets_an_event_or_is_refused(monkeypatch):
    names = {"csi.storage.k8s.io/pvc/namespace": "shop", "csi.storage.k8s.io/pvc/name": "data"}
    warn = AsyncMock()
    async with orchestrated(monkeypatch) as co:
        report = await ClusterMonitor(co.volumes.cluster).poll()
        twice = 2 * report.status["capacity"]["usable"][0]["total"]
        expand = partial(
            co.call, "ControllerExpandVolume", capacity_range={"required_bytes": twice}
        )
        co.oversize = OversizePolicy(warn=warn)
        await co.create("large", twice, parameters=names)
        await expand(volume_id=await co.create("grown", parameters=names))

        co.oversize = OversizePolicy(refuse=True)
        await co.create("large", twice, parameters=names)  # a repeated call
        await co.create("single", twice, parameters={"copies": "1"})
        small = await co.create("small")
        for call in (partial(co.create, "refused", twice), partial(expand, volume_id=small)):
            with pytest.raises(Refused, match="whole dfs cluster") as refusal:
                await call()
            assert refusal.value.code == "OUT_OF_RANGE"
        assert await co.names() == ["grown", "large", "single", "small"]
    assert [call.args[0] for call in warn.call_args_list] == ["shop/data"] * 2

"""The node information that the driver reports, and when it lets a pod go."""

import errno
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.csi import node
from dfs.csi.binds import MountSpace
from dfs.csi.named_locks import NamedLocks
from dfs.csi.node import ZONE, NodeLocation, NodeService
from dfs.csi.protocol import CLASSES
from dfs.errors import UnknownMethod, Unreachable
from dfs.mountservice.mount import MountStatus

KUBELET = 120  # seconds that it waits for an answer


def starting(monkeypatch, after, memory=None, machines=3):
    """A node whose cluster answers `after` so many seconds."""
    nodes = [SimpleNamespace(name=f"n{i}", host=f"m{i}", zone=f"z{i}") for i in range(machines)]
    begin = trio.current_time()

    @asynccontextmanager
    async def acting(_file, _secrets):
        await trio.sleep(0.5)
        if trio.current_time() < begin + after:
            raise Unreachable("no node answers")
        yield SimpleNamespace(get_map=lambda: SimpleNamespace(nodes=nodes))

    monkeypatch.setattr(node, "connect_as_caller", acting)
    return NodeService(None, None, None, NodeLocation("m1", zone_file=memory, max_volumes=7))


async def test_a_cluster_that_starts_together_with_the_driver_is_waited_for(monkeypatch):
    found = await starting(monkeypatch, after=50).node_get_info(None)
    assert found == {
        "node_id": "m1",
        "max_volumes_per_node": 7,
        "accessible_topology": {"segments": {ZONE: "z1"}},
    }


async def test_an_unreachable_cluster_is_reported_before_kubelet_times_out(monkeypatch):
    refused = starting(monkeypatch, after=1000)
    with trio.fail_after(KUBELET), pytest.raises(Unreachable):
        await refused.node_get_info(None)


@pytest.mark.realtime
async def test_the_zone_stays_when_a_dfs_pod_joins_on_the_machine(monkeypatch, tmp_path):
    before = await starting(monkeypatch, 0, tmp_path / "zone", machines=1).node_get_info(None)
    restarted = starting(monkeypatch, 0, tmp_path / "zone", machines=3)
    assert await restarted.node_get_info(None) == before
    assert before["accessible_topology"]["segments"] == {ZONE: "none"}


@pytest.mark.parametrize(
    ("errors", "reported"),
    [([], 204), ([Unreachable] * 9, 204), ([Unreachable] * 999, 0), ([UnknownMethod], 0)],
)
async def test_the_volume_limit_comes_from_the_mount_service(errors, reported):
    left = iter(errors)

    async def max_volumes():
        for error in left:
            raise error("no answer")
        return 204

    mounts = SimpleNamespace(max_volumes=max_volumes)
    with trio.fail_after(KUBELET - node.CLUSTER_START_TIMEOUT):
        found = await NodeService(None, mounts, None, NodeLocation("m1", "z1")).node_get_info(None)
    assert found["max_volumes_per_node"] == reported


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("error", "available", "leaves"),
    [(errno.EIO, False, False), (errno.EIO, True, True), (errno.ENOTCONN, False, True)],
    ids=["outage", "fenced", "dead"],
)
async def test_a_failed_commit_holds_a_pod_only_in_an_outage(monkeypatch, error, available, leaves):
    binds = Mock(sync=Mock(side_effect=OSError(error, "failed")))
    monkeypatch.setattr(node, "binds", binds)
    monkeypatch.setattr(node, "connect_as_caller", lambda *_: nullcontext())
    monkeypatch.setattr(node, "ask_daemons", AsyncMock(return_value=[{"available": available}]))
    mounts = Mock(mounts=AsyncMock(return_value=[]))
    service = NodeService(None, mounts, NamedLocks(), NodeLocation("m1"))
    with nullcontext() if leaves else pytest.raises(Unreachable):
        await service.node_unpublish_volume(SimpleNamespace(volume_id="v", target_path="/pod"))
    assert binds.unbind.called == leaves


@pytest.mark.realtime
async def test_publishing_replaces_a_fenced_mount_and_only_its_pods_are_abnormal(monkeypatch):
    staged = MountStatus("v", "/staged", (), "fenced", 0, fenced=True, fences={"0:1": "a conflict"})
    mounts = Mock(mounts=AsyncMock(return_value=[staged]))
    devices = {"/old": "0:1"}

    async def reattach(*_args, **_options):
        mounts.mounts.return_value = [replace(staged, problem="", fenced=False)]

    def bind(_source, target, *_args, fenced, **_options):
        assert fenced
        devices[target] = "0:2"

    mounts.reattach = reattach
    binds = Mock(bind=bind, device_at=lambda path, _name: devices.get(path, ""))
    binds.space.return_value = MountSpace(0, 0, 0, 0, 0)
    monkeypatch.setattr(node, "binds", binds)
    monkeypatch.setattr(node, "POLL", 0)
    service = NodeService(None, mounts, NamedLocks(), NodeLocation("m1"))
    for path, abnormal in (("/new", False), ("/old", True)):
        publish = CLASSES["NodePublishVolumeRequest"](
            volume_id="v",
            staging_target_path="/staged",
            target_path=path,
            volume_capability={"mount": {}, "access_mode": {"mode": "MULTI_NODE_MULTI_WRITER"}},
        )
        await service.node_publish_volume(publish)
        request = SimpleNamespace(volume_id="v", volume_path=path)
        condition = (await service.node_get_volume_stats(request))["volume_condition"]
        assert condition["abnormal"] == ("a conflict" in condition["message"]) == abnormal


@pytest.mark.realtime
async def test_only_a_broken_pod_has_an_abnormal_volume(monkeypatch):
    staged = MountStatus("v", "/staged", (), "", 0, broken={"uid1": "it has died"})
    monkeypatch.setattr(node, "binds", Mock(space=lambda _: MountSpace(0, 0, 0, 0, 0)))
    mounts = Mock(mounts=AsyncMock(return_value=[staged]))
    service = NodeService(None, mounts, NamedLocks(), NodeLocation("m1"))
    for pod, abnormal in (("uid1", True), ("uid2", False)):
        request = SimpleNamespace(volume_id="v", volume_path=f"/kubelet/pods/{pod}/volumes/v")
        condition = (await service.node_get_volume_stats(request))["volume_condition"]
        assert condition["abnormal"] == (f"restart pod {pod}" in condition["message"]) == abnormal

"""The registry of volumes and cluster references."""

import json
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.authority import CertificateAuthority
from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME
from dfs.client.connect import ClusterRef, load_map
from dfs.client.filesystem import FileSystem
from dfs.client.opening import list_volumes, registry
from dfs.client.registry import open_registry
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import open_session
from dfs.cluster.map import ClusterMap
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    Forbidden,
    FsError,
    InUse,
    InvalidArgument,
    NoQuorum,
    Unreachable,
    VolumeDeleted,
    VolumeNotFound,
)
from dfs.testing.client.fake_cluster import FakeLeader
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.clusters.fakecluster import FakeCluster


def new_leader():
    leader = FakeLeader()
    leader.create(SYSTEM_VOLUME, {"salt": bytes(16), "name": "system"})
    return leader


async def test_a_volume_is_created_listed_opened_and_deleted():
    leader = new_leader()
    cluster = leader.client()
    async with open_registry(cluster) as registry:
        made = await registry.create("home", {"compress": False})
        assert made.state == "created"
        assert made.params["compress"] is False
        assert [v.name for v in await registry.list()] == ["home"]
        assert await registry.find("home") == made
        with pytest.raises(AlreadyExists, match="volume delete home"):
            await registry.create("home")
        async with open_session(cluster, made.volume_id) as session:
            fs = FileSystem(session, leader.chunk_client())
            assert (await fs.getattr(ROOT_INO)).nlink == 2
            assert (await fs.statfs()).inodes == 1
        await registry.delete("home")
        with pytest.raises(VolumeNotFound, match="volume list"):
            await registry.find("home")
        with pytest.raises(VolumeNotFound):
            await registry.delete("home")
        again = await registry.create("home")
        assert again.volume_id != made.volume_id


async def test_an_interrupted_creation_resumes():
    leader = new_leader()
    cluster = leader.client()
    real = leader.handle

    async def handle(method, args):
        if method == "jrnl.genesis":
            raise Unreachable("down")
        return await real(method, args)

    async with open_registry(cluster) as registry:
        leader.handle = handle
        with pytest.raises(NoQuorum, match="0 of 3 replicas"):
            await registry.create("v", {"compress": False})
        [half] = await registry.list()
        assert half.state == "creating"
        with pytest.raises(VolumeNotFound, match="volume create v"):
            await registry.find("v")
        leader.handle = real
        with pytest.raises(AlreadyExists, match="with other options"):
            await registry.create("v", {"quota_bytes": 5})
        done = await registry.create("v", {"compress": False})
        assert (done.volume_id, done.params) == (half.volume_id, half.params)


@pytest.mark.parametrize("quotas", [(1, 1), (1, 2)])
async def test_only_one_of_two_concurrent_creations_succeeds(quotas):
    leader = new_leader()
    made, refused = [], []

    async def create(seed, quota):
        async with open_registry(leader.client(seed=seed)) as registry:
            try:
                made.append(await registry.create("v", {"quota_bytes": quota}))
            except AlreadyExists:
                refused.append(quota)

    async with trio.open_nursery() as nursery:
        for seed, quota in enumerate(quotas):
            nursery.start_soon(create, seed, quota)
    assert sorted([made[0].params["quota_bytes"], *refused]) == list(quotas)
    async with open_registry(leader.client()) as registry:
        assert await registry.list() == made


async def test_a_volume_in_use_is_deleted_by_force_only():
    leader = new_leader()
    cluster = leader.client()
    async with open_registry(cluster) as registry:
        made = await registry.create("v")
        async with open_session(cluster, made.volume_id):
            with pytest.raises(InUse):
                await registry.delete("v")
            assert await registry.list() == [made]
            await registry.delete("v", force=True)
            assert await registry.list() == []
        with pytest.raises(VolumeDeleted):
            async with open_session(cluster, made.volume_id):
                pass


async def test_only_one_of_two_concurrent_deletions_succeeds():
    leader = new_leader()
    outcomes = []

    async def delete(seed):
        async with open_registry(leader.client(seed=seed)) as registry:
            try:
                outcomes.append((await registry.delete("v")).name)
            except VolumeNotFound:
                outcomes.append("")

    async with open_registry(leader.client()) as registry:
        await registry.create("v")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(delete, 1)
        nursery.start_soon(delete, 2)
    assert sorted(outcomes) == ["", "v"]


async def test_an_interrupted_deletion_resumes():
    leader = new_leader()
    async with open_registry(leader.client()) as registry:
        made = await registry.create("v")
        await leader.handle("vol.delete", (made.volume_id, False, ""))
        await registry.delete("v")
        assert await registry.list() == []


async def test_older_replicas_still_protect_a_volume_with_a_writer_from_deletion():
    leader = new_leader()
    cluster = leader.client()
    leader._delete = None  # as if it did not know the method
    async with open_registry(cluster) as registry:
        made = await registry.create("v")
        async with open_session(cluster, made.volume_id):
            with pytest.raises(InUse):
                await registry.delete("v")
        await registry.delete("v")
        assert await registry.list() == []


@pytest.mark.parametrize("force", [False, True])
async def test_a_volume_whose_replicas_are_gone_is_deleted_only_by_force(force):
    leader = new_leader()
    cluster = leader.client()
    real = leader.handle

    async def handle(method, args):
        if method == "vol.delete":
            raise Unreachable("down")
        return await real(method, args)

    async with open_registry(cluster, deadline=5) as registry:
        await registry.create("v")
        leader.handle = handle
        if force:
            await registry.delete("v", force=True)
        else:
            with pytest.raises(FsError, match="no quorum for volume"):
                await registry.delete("v")
        assert len(await registry.list()) == (not force)


async def test_an_unprepared_cluster_fails_with_instructions():
    with pytest.raises(VolumeNotFound, match="`dfs cluster bootstrap`"):
        async with registry(FakeLeader().client(), timeout=5):
            pass


async def test_a_restricted_user_lists_only_the_granted_volumes():
    cluster = FakeCluster()
    cluster.answers = {
        "vol.open": Forbidden("not for user alice"),
        "auth.volumes": ((("v", b"v" * 16, True), ("a", b"a" * 16, False)),),
    }
    client = cluster.client()
    client.rpc.credential = SimpleNamespace(is_user=True)
    found = await list_volumes(client, timeout=5)
    assert [(v.name, v.volume_id) for v in found] == [("a", b"a" * 16), ("v", b"v" * 16)]


@pytest.mark.parametrize("name", ["", "-a", "a/b", "a b", "x" * 64, "ä"])
async def test_invalid_volume_names_are_refused(name):
    async with open_registry(new_leader().client()) as registry:
        with pytest.raises(InvalidArgument):
            await registry.create(name)


def test_cluster_files(tmp_path):
    path = tmp_path / "cluster.json"
    with pytest.raises(ConfigError, match="dfs cluster init"):
        ClusterRef.load(path)
    for text, why in (
        ("{", "is damaged: .* copy it from a machine where it works"),
        ("[]", "is not a cluster file"),
        ('{"format": 1, "cluster_id": "zz", "seeds": ["a"]}', "is not a cluster file"),
        ('{"format": 9}', "upgrade"),
        ('{"format": 1, "cluster_id": "00"}', "'seeds' is missing"),
        (json.dumps({"format": 1, "cluster_id": "00" * 16, "seeds": []}), "no seeds"),
        ('{"format": 1, "cluster_id": "00", "seeds": ["a"]}', "32 hex digits"),
        ('{"format": 1, "cluster_id": "00", "seeds": "tcp://h:1"}', "list"),
    ):
        path.write_text(text)
        with pytest.raises(ConfigError, match=why):
            ClusterRef.load(path)
    path.write_text(json.dumps({"format": 1, "cluster_id": "ab" * 16, "seeds": ["tcp://h:1"]}))
    assert ClusterRef.load(path) == ClusterRef(("tcp://h:1",), b"\xab" * 16)


def test_a_users_file_that_was_cut_off_or_changed(tmp_path):
    path = tmp_path / "alice.dfs"
    line = json.dumps({"format": 1, "cluster_id": "ab" * 16, "seeds": ["tcp://h:1"]}).encode()
    pem = CertificateAuthority.create(b"\xab" * 16).credential("dfs:user:alice%2F01")
    path.write_bytes(line + b"\n" + pem)
    assert ClusterRef.load(path).credential is not None
    for content, why in (
        (b"", "is empty"),
        (pem, "lacks its first line"),
        (line + pem[:100], "truncated"),
        (line + pem[:-100], "truncated"),
        (line + pem.replace(pem[60:64], b"AAAA", 1), "alice.dfs is damaged"),
    ):
        path.write_bytes(content)
        with pytest.raises(ConfigError, match=why):
            ClusterRef.load(path)


class Seeds:
    """An `Rpc` of seeds: some answer with a map, some refuse, some are silent."""

    def __init__(self, **answers):
        self.answers = answers

    async def call(self, to, method, args=(), data=b"", *, timeout, **_):
        assert method == "map.get"
        answer = self.answers[to]
        if answer is None:
            await trio.sleep(timeout)
        if not isinstance(answer, bytes):
            raise Unreachable(f"{to} refused")
        return (answer,), b""


async def test_the_map_comes_from_any_live_seed(monkeypatch):
    class Map:
        epoch = 1

    monkeypatch.setattr(ClusterMap, "decode", classmethod(lambda _cls, _data: Map))
    rpc = Seeds(dead="refused", silent=None, live=b"map")
    assert await load_map(rpc, ("dead", "live")) is Map
    assert trio.current_time() < 0.5
    assert await load_map(rpc, ("silent", "dead", "live")) is Map
    assert trio.current_time() < 5
    with pytest.raises(Unreachable, match="dfs cluster up"):
        await load_map(rpc, ("dead", "silent"))


@pytest.mark.full
async def test_a_quorum_error_uses_the_name_of_the_volume():
    async def ask(cluster):
        async with registry(cluster, timeout=5) as volumes:
            found = await volumes.find("v")
            raise VolumeRouter(cluster, found.volume_id).no_quorum(5)

    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        with pytest.raises(NoQuorum, match="volume v: no quorum within 5 s"):
            await ask(world.connect("c"))


async def test_a_registry_remembers_only_the_last_names_that_it_found(monkeypatch):
    monkeypatch.setattr("dfs.client.registry.MAX_FOUND", 2)
    async with open_registry(new_leader().client()) as volumes:
        for name in "abc":
            await volumes.create(name)
        for name in "abac":
            await volumes.find(name)
        assert list(volumes.found.values()) == ["a", "c"]

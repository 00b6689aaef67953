"""Invitations at a metadata node."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dfs.auth.authority import FILE, CertificateAuthority, new_key
from dfs.cluster.map import ClusterMap
from dfs.disk.real import RealDisk
from dfs.errors import ConfigError, Forbidden, InvalidArgument
from dfs.metadata.admission import MAX_INVITATIONS, MAX_LIFETIME, Admission
from dfs.testing.clusters.chunk_cluster import cluster_map

*_, LAST = cluster_map(4).nodes
MAP = ClusterMap.create(
    b"c" * 16, (*cluster_map(3).nodes, replace(LAST, metadata_addr="", metadata_weight=0.0))
)


@pytest.fixture
def clock():
    clock = SimpleNamespace(now=100.0)
    clock.monotonic = lambda: clock.now
    return clock


@pytest.fixture
def admission(tmp_path, clock):
    disk = RealDisk(tmp_path)
    disk.write_atomic(FILE, CertificateAuthority.create(MAP.cluster_id).pem)
    return Admission(SimpleNamespace(disk=disk, clock=clock), lambda: MAP)


async def test_an_invitation_works_once_and_until_it_expires(admission, clock):
    node_id, (_, public) = MAP.nodes[1].node_id, new_key()
    token, late = admission.invite(node_id, 60), admission.invite(node_id, 60)
    clock.now += 59
    certificates, _ = await admission.join(token, public)
    assert certificates.count(b"BEGIN CERTIFICATE") == 2
    clock.now += 1
    for used in (token, late, b"", bytes(16)):
        with pytest.raises(Forbidden, match="dfs cluster invite"):
            await admission.join(used, public)
    longest = admission.invite(node_id, 1e12)
    clock.now += MAX_LIFETIME
    with pytest.raises(Forbidden):
        await admission.join(longest, public)


async def test_only_nodes_that_hold_metadata_get_the_authority(admission):
    given = [
        (await admission.join(admission.invite(node.node_id, 60), new_key()[1]))[1]
        for node in MAP.nodes
    ]
    assert [bool(authority) for authority in given] == [True, True, True, False]


async def test_invalid_requests_are_refused(admission, tmp_path, clock):
    with pytest.raises(InvalidArgument, match="no node with id 00"):
        admission.invite(bytes(16), 60)
    with pytest.raises(InvalidArgument, match="not a valid public key"):
        await admission.join(admission.invite(MAP.nodes[0].node_id, 60), b"\x30\x00")
    (tmp_path / FILE).unlink()
    with pytest.raises(ConfigError, match="has no certificate authority"):
        admission.invite(MAP.nodes[0].node_id, 60)


def test_open_invitations_are_limited(admission, clock):
    for _ in range(MAX_INVITATIONS):
        admission.invite(MAP.nodes[0].node_id, 60)
    with pytest.raises(InvalidArgument, match="wait"):
        admission.invite(MAP.nodes[0].node_id, 60)
    clock.now += 60
    assert admission.invite(MAP.nodes[0].node_id, 60)

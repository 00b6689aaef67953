"""`dfs user` against an in-memory key-value store."""

import json
import os
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from dfs.admin.access import users as user_admin
from dfs.admin.access.users import UserAdmin
from dfs.auth.access_keys import AccessKey
from dfs.auth.authority import CertificateAuthority
from dfs.auth.grants import Grants
from dfs.base.ids import CLUSTER_SPACE
from dfs.cli.commands import cli
from dfs.errors import AlreadyExists, InUse, InvalidArgument, NotFound
from tests.support.clusters.fakecluster import FakeCluster

ALICE = (CLUSTER_SPACE, b"user/alice")


@pytest.fixture
def cluster(monkeypatch, tmp_path):
    made = FakeCluster()
    authority = CertificateAuthority.create(made.map.cluster_id)
    made.answers["auth.certify"] = lambda _, args: (authority.certify(args[1], "dfs:user:x"),)
    made.patch(monkeypatch, "dfs.admin.access.users")
    (tmp_path / "cluster.json").write_text("{}")
    monkeypatch.chdir(tmp_path)

    async def volumes(_self, wanted):
        return {name.encode() * 4: (name, writes) for name, writes in wanted.items()}

    async def volume_ids(_self):
        return {b"vvvv", b"wwww"}

    monkeypatch.setattr(user_admin, "refuse_user_in_use", AsyncMock())  # It has no clients.
    monkeypatch.setattr(UserAdmin, "_volumes", volumes)
    monkeypatch.setattr(UserAdmin, "volume_ids", volume_ids)
    return made


def run(*args, fails=None):
    result = CliRunner().invoke(cli, ["user", *args])
    if fails is None:
        assert result.exit_code == 0, (result.output, result.exception)
    else:
        assert isinstance(result.exception, fails), (result.output, result.exception)
    return result.stdout or str(result.exception)


def record(cluster, who=ALICE):
    (value,) = cluster.registers[who]
    return Grants.decode(value)


@pytest.mark.full
def test_each_command_prints_the_new_state_and_the_next_step(cluster):
    output = run("add", "alice", "--grant", "v:rw", "--grant", "w:ro")
    assert "dfs --cluster alice.dfs mount v DIR" in output
    assert "mount --read-only w DIR" in run("add", "bob", "--grant", "w:ro")
    assert "`dfs user grant carl VOLUME:rw`" in run("add", "carl")
    assert run("grant", "alice", "w:rw", "--keys", "a/") == "alice  v:rw w:rw keys a/*\n"
    assert run("revoke", "alice", "w") == "revoked 1 grant from alice\n"
    assert "'b/'" in run("revoke", "alice", "--keys", "b/", fails=NotFound)
    for name in ("a b", "Öl", "a/b", "\udcff"):
        for command in ("add", "grant", "revoke", "rotate"):
            run(command, name, *["v:ro"] * (command == "grant"), fails=InvalidArgument)
    run("add", "dora", "--keys", "\udcff")
    assert record(cluster, (CLUSTER_SPACE, b"user/dora")).keys == (b"\xff",)


@pytest.mark.full
def test_an_expiring_grant_can_be_extended(cluster):
    run("add", "alice", "--grant", "v:rw", "--expires", "1s")
    first = record(cluster)
    cluster.registers[ALICE] = (Grants(first.credential, until=1, volumes=first.volumes).encode(),)
    assert "v:rw, expired 1970-01-01" in run("list")
    assert json.loads(run("list", "--json"))[0]["until"] == 1
    assert ", until 2" in run("grant", "alice", "--expires", "30d")
    assert record(cluster).credential == first.credential
    assert run("grant", "alice", "--expires", "never") == "alice  v:rw\n"


def test_nothing_is_changed_for_a_file_that_cannot_be_written(cluster, monkeypatch):
    run("add", "alice", "--keys", "a/")
    before = dict(cluster.registers)
    for command, name in (("add", "bob"), ("rotate", "alice")):
        assert "no/such/x.dfs" in run(command, name, "-o", "no/such/x.dfs", fails=OSError)
    assert cluster.registers == before
    assert sorted(os.listdir()) == ["alice.dfs", "cluster.json"]


class Other:
    """Another operator, whose change is written at the same moment as the next one here."""

    def __init__(self, cluster, grants):
        self.cluster, self.grants = cluster, grants
        cluster.answers["kv.put"] = self.put

    def put(self, address, args):
        del self.cluster.answers["kv.put"]
        answer = self.cluster.do_kv_put(address, args)
        self.cluster.registers[ALICE] += (self.grants.encode(),)
        return answer


def test_concurrent_grants_of_two_operators_both_apply(cluster):
    run("add", "alice", "--keys", "a/")
    Other(cluster, Grants(record(cluster).credential, keys=(b"a/", b"b/")))
    run("grant", "alice", "--keys", "c/")
    assert set(record(cluster).keys) >= {b"a/", b"c/"}
    Other(cluster, record(cluster))
    run("revoke", "alice")
    assert not cluster.registers[ALICE]


@pytest.mark.parametrize("leaks", [False, True])
def test_a_planned_rotation_has_two_credentials_until_it_ends(cluster, monkeypatch, leaks):
    async def wait_for_clients(connection, *_):
        if leaks:
            await user_admin.UserAdmin(connection, 5).rotate("alice")

    monkeypatch.setattr(user_admin, "require_support", AsyncMock())
    monkeypatch.setattr(user_admin, "wait_for_clients", wait_for_clients)
    run("add", "alice", "--keys", "a/")
    old = record(cluster).credential.hex()
    run("rotate", "--keep-old", "alice")
    new = record(cluster).successor.hex()
    run("rotate", "--keep-old", "alice")
    run("grant", "alice", "--keys", "b/")
    assert [record(cluster).accepts(each) for each in (old, new, "")] == [True, True, False]
    key = AccessKey.generate("alice", bytes.fromhex(new), 0)
    assert key.state(record(cluster), 0) == "active"
    run("finish", "alice", fails=InUse if leaks else None)
    assert key.state(record(cluster), 0) == ("revoked" if leaks else "active")
    assert [record(cluster).accepts(each) for each in (old, new, "")] == [False, not leaks, False]


@pytest.mark.parametrize("revokes", [False, True])
def test_an_older_command_revokes_both_credentials_or_neither(cluster, monkeypatch, revokes):
    monkeypatch.setattr(user_admin, "require_support", AsyncMock())
    run("add", "alice", "--keys", "a/")
    run("rotate", "--keep-old", "alice")
    begun = record(cluster)
    by_older_release = Grants(b"another!" if revokes else begun.credential, keys=(b"b/",))
    cluster.registers[ALICE] = (by_older_release.encode(),)
    for credential in (begun.credential, begun.successor):
        assert record(cluster).accepts(credential.hex()) != revokes
    run("rotate", "--keep-old", "alice")
    assert (record(cluster).successor == begun.successor) != revokes


def test_a_grant_beside_the_end_of_a_rotation_leaves_the_new_credential(cluster, monkeypatch):
    for name in ("require_support", "wait_for_clients"):
        monkeypatch.setattr(user_admin, name, AsyncMock())
    run("add", "alice", "--keys", "a/")
    run("rotate", "--keep-old", "alice")
    begun = record(cluster)
    Other(cluster, Grants(begun.credential, keys=(b"a/", b"b/"), rotating=True))
    run("finish", "alice")
    assert record(cluster) == Grants(begun.successor, keys=(b"a/",))


def test_a_user_with_two_concurrent_credentials_can_be_repaired(cluster):
    run("add", "alice", "--keys", "a/")
    Other(cluster, Grants(b"another!", keys=(b"a/",)))
    run("rotate", "alice")
    good = record(cluster).credential
    cluster.registers[ALICE] += (Grants(b"another!", keys=(b"a/",)).encode(),)
    assert "alice  keys a/*" in run("list")
    run("add", "alice", "-o", "other", fails=AlreadyExists)
    run("rotate", "alice")
    assert record(cluster).credential not in (good, b"another!")


@pytest.mark.full
def test_a_prefix_is_granted_either_for_writing_or_for_reading(cluster):
    run("add", "alice", "--keys", "a/", "--read-keys", "b/")
    assert run("grant", "alice", "--read-keys", "a/") == "alice  read-keys b/* read-keys a/*\n"
    assert run("grant", "alice", "--keys", "b/") == "alice  keys b/* read-keys a/*\n"
    assert "cannot be read-only" in run(
        "grant", "alice", "--read-keys", "b/c", fails=InvalidArgument
    )
    run("revoke", "alice", "--keys", "a/")
    assert record(cluster).readable_keys == (b"b/",)

"""Access keys from their creation to their end, and the grants that they carry."""

import json
from base64 import b64encode
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from dfs.auth.access_keys import PREFIX, AccessKey
from dfs.auth.audit import AuditLog
from dfs.auth.grants import Grants
from dfs.base.ids import CLUSTER_SPACE
from dfs.cli.commands import cli
from dfs.errors import Corrupt, InvalidArgument, NoQuorum, NotFound
from dfs.s3.auth.gate import Gatekeeper
from tests.support.clusters.fakecluster import FakeCluster
from tests.unit.s3.auth.signing import refused, signed

GRANTS = Grants(b"first", volumes={b"W": ("rw", True), b"R": ("ro", False)}, keys=(b"",))


def command(*args):
    result = CliRunner().invoke(cli, ["user", *args], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def add_key(user):
    """Return the ID and the secret of a new access key, which are printed as NAME=VALUE."""
    return tuple(line.split("=")[1] for line in command("key", "add", user).split())


class Site:
    """A cluster with the user alice and her key, and a gateway whose clock is `now`."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.now = 0.0
        self.set_grants()
        self.key = add_key("alice")
        client = cluster.client()
        client.clock.monotonic = lambda: self.now
        self.audit = AuditLog(Path("audit"), client.clock)
        self.gate = Gatekeeper(client, self.audit)

    def set_grants(self, **changes):
        self.cluster.registers[CLUSTER_SPACE, b"user/alice"] = (
            replace(GRANTS, **changes).encode(),
        )

    def caller(self, key=None):
        return trio.run(self.gate.authenticate, signed(key=key or self.key))


@pytest.fixture
def site(monkeypatch, tmp_path):
    cluster = FakeCluster()
    cluster.answers["auth.certify"] = (b"certificate",)
    cluster.patch(monkeypatch, "dfs.admin.access.users")
    (tmp_path / "cluster.json").write_text("{}")
    monkeypatch.chdir(tmp_path)
    made = Site(cluster)
    yield made
    made.audit.close()


def audited(*fields):
    lines = map(json.loads, Path("audit").read_text().splitlines())
    return [tuple(line[field] for field in fields) for line in lines]


def test_a_key_has_the_grants_of_its_user(site):
    alice = site.caller()
    alice.require("PutObject", "rw", b"W", write=True)
    alice.require("GetObject", "ro", b"R", write=False)
    assert [alice.may_read(volume) for volume in (b"W", b"R", b"X")] == [True, True, False]
    with refused("AccessDenied", "read-only"):
        alice.require("PutObject", "ro", b"R", write=True)
    for volume in (b"a new volume of the same name", None):
        with refused("AccessDenied", "no grant"):
            alice.require("GetObject", "rw", volume, write=False)
    with refused("AccessDenied", "--admin"):
        alice.require_admin("DeleteBucket", "rw")
    assert audited("refused", "name") == [
        ("s3.PutObject", "ro"),
        *[("s3.GetObject", "rw")] * 2,
        ("s3.DeleteBucket", "rw"),
    ]
    assert set(audited("who", "from", "access_key")) == {
        ("user alice", "127.0.0.1:5000", site.key[0])
    }


def test_an_admin_may_do_everything(site):
    site.set_grants(admin=True)
    alice = site.caller()
    alice.require("PutObject", "other", b"X", write=True)
    alice.require_admin("CreateBucket", "new")
    alice.record("CreateBucket", "new")
    assert audited("did", "name") == [("s3.CreateBucket", "new")]


def test_a_checksum_in_a_presigned_url_is_verified(site):
    async def source(data):
        yield data

    head = signed("/b/k?X-Amz-Checksum-Crc32=y%2FQ5Jg%3D%3D", key=site.key, expires=600)
    alice = trio.run(site.gate.authenticate, head)
    assert trio.run(alice.body(source(b"123456789")).read, 9) == b"123456789"
    with refused("BadDigest"):
        trio.run(alice.body(source(b"other")).read, 9)


def test_a_form_that_breaks_its_policy_is_audited(site):
    policy = b64encode(b'{"expiration": "2001-01-01", "conditions": []}').decode()
    with refused("AccessDenied", "expired"):
        site.caller().require_policy({"policy": policy, "bucket": "rw"}, 2e9)
    assert audited("who", "refused", "name") == [("user alice", "s3.PostObject", "rw")]


def test_wrong_keys(site):
    for unknown in ("DFSK" + "A" * 16, "", "é" * 2000):
        with refused("InvalidAccessKeyId"):
            site.caller((unknown, site.key[1]))
    with refused("SignatureDoesNotMatch"):
        site.caller((site.key[0], "wrong"))
    assert audited("who", "access_key") == [("unauthenticated", site.key[0])]


@pytest.mark.parametrize(
    ("end", "code", "states"),
    [
        (lambda site: command("key", "remove", site.key[0]), "InvalidAccessKeyId", []),
        (lambda _: command("revoke", "alice"), "InvalidAccessKeyId", ["revoked"]),
        (
            lambda _: command("revoke", "alice") + command("add", "alice"),
            "InvalidAccessKeyId",
            ["revoked"],
        ),
        (lambda _: command("rotate", "--force", "alice"), "InvalidAccessKeyId", ["revoked"]),
        (lambda site: site.set_grants(until=1), "AccessDenied", ["expired"]),
    ],
)
def test_a_key_ends_within_ten_seconds(site, end, code, states):
    site.caller()
    end(site)
    site.now = 10.0
    with refused(code):
        site.caller()
    assert [key["state"] for key in json.loads(command("key", "list", "--json"))] == states


def test_without_a_quorum_a_cached_key_lasts_ten_seconds(site):
    site.caller()
    site.cluster.answers["kv.get"] = NoQuorum("two nodes are down")
    for site.now in (4.0, 6.0, 9.0):
        assert site.caller().user == "alice"
    for site.now in (10.0, 11.0):
        with refused("ServiceUnavailable"):
            site.caller()
    del site.cluster.answers["kv.get"]
    site.caller()
    site.cluster.asked.clear()
    site.caller()
    assert site.cluster.asked == []


def test_the_commands_show_a_secret_only_once(site):
    second = json.loads(command("key", "add", "alice", "--json"))
    assert site.caller((second["access_key_id"], second["secret_access_key"])).user == "alice"
    listed = command("key", "list", "alice")
    assert [line.split()[:3] for line in listed.splitlines()] == [
        [key, "alice", "active"] for key in (site.key[0], second["access_key_id"])
    ]
    assert site.key[1] not in listed + command("key", "list", "--json")
    for name in ("add", "list", "remove"):
        with pytest.raises(NotFound, match="bob"):
            command("key", name, "bob")
    site.set_grants(until=1)
    with pytest.raises(InvalidArgument, match="--expires"):
        command("key", "add", "alice")


@pytest.mark.parametrize(
    ("method", "rest"), [("kv.get", ({},)), ("kv.put", (b"", None, {})), ("kv.scan", (b"", 1, {}))]
)
def test_a_grant_of_all_kv_keys_does_not_cover_access_keys(method, rest):
    assert GRANTS.refuses(method, (CLUSTER_SPACE, PREFIX, *rest))


def test_the_stored_format():
    stored = b"\x96\x01\xa2id\xa6hidden\xa5alice\xc4\x01c\x07"
    key = AccessKey("id", "hidden", "alice", b"c", 7)
    assert (key.encode(), AccessKey.decode(stored)) == (stored, key)
    assert "hidden" not in repr(key)
    for damaged in (stored[:-1], b"\x01", b"\x96\x02" + stored[2:]):
        with pytest.raises(Corrupt):
            AccessKey.decode(damaged)


def test_the_gateway_forgets_keys_that_are_no_longer_used(site):
    other = add_key("alice")
    site.caller(other)
    site.now += 60
    site.caller()
    assert list(site.gate._keys._cached) == [site.key[0]]

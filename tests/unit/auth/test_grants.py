"""The requests that grants allow."""

from dataclasses import replace

import pytest

from dfs.auth.grants import Grants, merge_siblings
from dfs.auth.user_status import status_for
from dfs.base.ids import CLUSTER_SPACE, SYSTEM_VOLUME, USER_SPACE
from dfs.errors import Corrupt
from dfs.wire.catalogue import METHODS

READ, WRITE, OTHER = (bytes([i]) * 16 for i in (1, 2, 3))
ALICE = Grants(b"k1", volumes={READ: ("read", False), WRITE: ("write", True)}, keys=(b"alice/",))


def may(grants, method, *args):
    return not grants.refuses(method, args)


def test_grants_limit_volume_requests():
    for volume, reads, writes in (
        (READ, 1, 0),
        (WRITE, 1, 1),
        (OTHER, 0, 0),
        (SYSTEM_VOLUME, 0, 0),
    ):
        assert may(ALICE, "vol.open", volume, "ro", b"", "") == reads
        assert may(ALICE, "vol.watch", volume, 1, 1, 0.0) == reads
        assert may(ALICE, "vol.usages", (READ, volume)) == reads
        assert may(ALICE, "vol.withdraw", volume, b"") == reads
        for mode in ("rw", "rwx"):
            assert may(ALICE, "vol.open", volume, mode, b"", "") == writes
            assert may(ALICE, "vol.succeed", volume, mode, b"", "", ()) == writes
        assert may(ALICE, "vol.commit", volume, 1, 1, 0, 0, (), 0) == writes
        assert not may(ALICE, "vol.take", volume, b"", "")
        assert not may(ALICE, "vol.delete", volume, False, "")
    refusal = ALICE.refuses("vol.delegate", (READ, 1))
    assert "read-only grant" in refusal
    assert "dfs mount" not in refusal  # the server does not know which command asks
    assert "no grant for this volume" in ALICE.refuses("vol.open", (OTHER, "ro", b"", ""))
    assert "operator access" in ALICE.refuses("vol.open", (SYSTEM_VOLUME, "ro", b"", ""))


def test_history_is_a_separate_right_for_one_volume():
    both = replace(ALICE, history=frozenset({"read"}))
    for method, *args in (
        ("vol.history",),
        ("vol.pin", b"token", b"root", "alice"),
        ("vol.wrote",),
        ("gc.history",),
        ("vol.mark", 0),
    ):
        assert may(both, method, READ, *args)
        assert not any(may(both, method, v, *args) for v in (WRITE, OTHER, SYSTEM_VOLUME))
        assert not may(ALICE, method, READ, *args)
    assert not any(may(both, "vol.mark", READ, cycle) for cycle in (-2, -1, 7))
    assert not may(both, "gc.history", b"")  # That would list all volumes.
    assert not may(both, "vol.rollback", READ, 1, b"", False)
    assert Grants.decode(both.encode()) == both
    assert merge_siblings((both.encode(), both.encode())) == both
    assert merge_siblings((both.encode(), ALICE.encode())) == ALICE


def test_writers_may_put_chunks_and_only_servers_may_copy_them():
    reader = Grants(b"k1", volumes={READ: ("read", False)})
    assert may(ALICE, "chunk.put", b"", True, 0)
    assert not may(reader, "chunk.put", b"", True, 0)
    assert not may(ALICE, "chunk.put", b"", True, 5, True)
    assert may(ALICE, "chunk.touch", (), 0)
    assert not may(ALICE, "chunk.touch", (), 0, (5,))
    assert may(ALICE, "chunk.put", b"", True, 5, False)


def test_grants_limit_key_value_requests():
    assert may(ALICE, "kv.get", USER_SPACE, b"alice/x", {})
    assert may(ALICE, "kv.scan", USER_SPACE, b"alice/", b"", 10, {})
    for space, key in ((USER_SPACE, b"alice"), (USER_SPACE, b""), (CLUSTER_SPACE, b"alice/x")):
        assert not may(ALICE, "kv.get", space, key, {})
        assert not may(ALICE, "kv.scan", space, key, b"", 10, {})
    assert "begin with alice/" in ALICE.refuses("kv.get", (USER_SPACE, b"bob", {}))
    assert "no grant for KV keys" in Grants(b"k1").refuses("kv.get", (USER_SPACE, b"bob", {}))
    assert "operator access" in ALICE.refuses("kv.scan", (CLUSTER_SPACE, b"user/", b"", 10, {}))


def test_a_user_without_grants_cannot_learn_about_other_users():
    free = {
        name
        for methods in METHODS.values()
        for name, method in methods.items()
        if may(Grants(b"k1"), name, *([b"?"] * len(method.takes)))
    }
    assert free == {
        "ping", "map.get", "node.status", "node.space", "node.survey", "node.format", "gc.wanted",
        "auth.volumes", "auth.ticket", "kv.keyspaces",  # These answer by the grants.
        "blob.get", "chunk.digest",
        "chunk.door", "chunk.gather", "chunk.get", "chunk.lane", "chunk.queue", "chunk.report",
    }  # fmt: skip
    status = {"disk_room": 1, "volumes": ((READ, 1, 1),), "errors": (("table of volume x", 1),)}
    assert status_for(Grants(b"k1"), status) == {"disk_room": 1}
    assert status_for(None, status) == status


def test_concurrent_records_grant_only_their_intersection():
    assert merge_siblings(()) is None
    assert merge_siblings((ALICE.encode(),)) == ALICE
    other = Grants(
        b"k1", admin=True, until=7, volumes={WRITE: ("write", False), OTHER: ("other", True)}
    )
    both = merge_siblings((ALICE.encode(), other.encode()))
    assert both == Grants(b"k1", until=7, volumes={WRITE: ("write", False)})
    assert (
        merge_siblings((ALICE.encode(), Grants(b"k2").encode())) is None
    )  # two new credentials: neither


@pytest.mark.parametrize(
    "data", [b"", b"\x93\x01\x02\x03", Grants(b"").encode().replace(b"\x01", b"\x02", 1)]
)
def test_a_malformed_record_grants_nothing(data):
    with pytest.raises(Corrupt):
        Grants.decode(data)


def test_a_read_only_grant_allows_no_write_and_wins_over_a_concurrent_wider_one():
    reader = Grants(b"k1", read_keys=(b"alice/",))
    assert Grants.decode(reader.encode()) == reader
    for grants in (reader, merge_siblings((ALICE.encode(), reader.encode()))):
        assert may(grants, "kv.get", USER_SPACE, b"alice/k", {})
        assert may(grants, "kv.scan", USER_SPACE, b"alice/", b"", 1, {})
        assert not may(grants, "kv.scan", USER_SPACE, b"", b"", 1, {})
        assert "read-only" in grants.refuses("kv.put", (USER_SPACE, b"alice/k", None, b"", {}))
        assert not may(grants, "kv.define", b"", b"")

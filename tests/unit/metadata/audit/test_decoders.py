"""What a metadata node logs for the commits and the KV writes that it receives."""

import json

import pytest

from dfs.auth.access_keys import AccessKey
from dfs.auth.audit import AuditLog
from dfs.base.clock import SystemClock
from dfs.base.ids import CLUSTER_SPACE, SYSTEM_VOLUME
from dfs.metadata.audit.decoders import audit_decoders
from dfs.volume import items
from dfs.volume.effects import DELETE, DELETE_RANGE, PATCH, PUT, SET
from dfs.wire.methods.session_rpc import COMMIT, CommitReply

VOLUME = b"\x01" * 16
ROOT = b"\xab" * 32
SNAPSHOT = items.encode_snapshot(1, 1, ROOT, "anybody")
PIN = b"reading-until-20270101T000000Z-ab"
DISCARDED = b"discarded-until-20270101T000000Z-ab"


class Receiver:
    def __init__(self, path):
        self.path = path
        self.log = AuditLog(path, SystemClock())
        self.log.add_decoders(audit_decoders(None, None))

    def commit(self, volume, *txns, who="user boss/1", name="dfs"):
        args = volume, 1, 1, 0, 0, tuple(((), (), tuple(effects)) for effects in txns), 0
        return self.log.note(who, f"{name}@10.0.0.1:1", COMMIT.name, args)

    def put(self, key, value):
        self.log.note("uid 0", "dfs@10.0.0.1:1", "kv.put", (CLUSTER_SPACE, key, value, None, {}))

    def lines(self):
        found = map(json.loads, self.path.read_text().splitlines())
        return [
            {k: v for k, v in line.items() if k not in ("time", "who", "from")} for line in found
        ]


@pytest.fixture
def node(tmp_path):
    receiver = Receiver(tmp_path / "audit")
    yield receiver
    receiver.log.close()


def test_files_pins_and_new_restore_points_leave_no_line(node):
    file = [(PUT, items.inode_key(2), b"x"), (PATCH, items.USAGE_KEY, ((1, SET, 1),))]
    assert node.commit(VOLUME, file) is None
    routine = [
        (PUT, items.snapshot_key(VOLUME, PIN), SNAPSHOT),
        (DELETE, items.snapshot_key(VOLUME, b".geo")),
        (PUT, items.state_key(VOLUME, 1), items.encode_state(1, ROOT, ())),
    ]
    assert node.commit(SYSTEM_VOLUME, routine) is None
    assert node.lines() == []


def test_only_the_collector_expires_history_without_a_line(node):
    expiry = [(DELETE, items.state_key(VOLUME, seq)) for seq in (1, 2)]
    node.commit(SYSTEM_VOLUME, expiry, who="node 1", name="collector")
    assert node.lines() == []
    node.commit(SYSTEM_VOLUME, expiry, name="collector")
    assert node.lines() == [{"did": "history.delete", "volume": VOLUME.hex(), "restore_points": 2}]


def test_a_conflict_is_logged_for_its_transaction_only(node):
    names = b"s", DISCARDED
    txns = [[(DELETE, items.snapshot_key(VOLUME, name))] for name in names]
    node.commit(SYSTEM_VOLUME, *txns)(tuple(CommitReply(1, 1, (True, False), (), 0, (0, 0, False))))
    first, second = ({"volume": VOLUME.hex(), "snapshot": name.decode()} for name in names)
    assert node.lines() == [
        {"did": "snapshot.delete", **first},
        {"did": "snapshot.delete", **second},
        {"failed": "snapshot.delete", **second, "error": "Conflict"},
    ]


@pytest.mark.parametrize(
    ("volume", "effect"),
    [
        (VOLUME, (PATCH, items.QUOTA_KEY, ((1, SET, 0),))),
        (VOLUME, (PUT, items.QUOTA_KEY, b"damaged")),
        (VOLUME, ()),
        (SYSTEM_VOLUME, (DELETE_RANGE, items.snapshot_key(VOLUME, b""), b"\xff")),
        (SYSTEM_VOLUME, (PUT, items.volume_key(b"v"), b"damaged")),
    ],
)
def test_a_change_that_no_command_sends_is_logged_too(node, volume, effect):
    node.commit(volume, [effect])
    assert [line["undecoded"] for line in node.lines()] == [True]


def test_no_secret_is_logged(node):
    key = AccessKey.generate("ann", b"credential", 0)
    params = {"secret": b"SEALED", "salt": b"SALT", "root": b"ROOT", "label": "TOKEN"}
    record = items.encode_volume(VOLUME, "created", params)
    node.commit(SYSTEM_VOLUME, [(PUT, items.volume_key(b"v"), record)])
    node.commit(VOLUME, [(PUT, items.SECRET_KEY, items.encode_secret(b"SALT", 1, b"SEALED"))])
    node.put(b"access-key/ID", key.encode())
    node.put(b"access-key/ID", b"damaged SEALED")
    node.put(b"geo/01/busan", b"TOKEN")
    node.put(b"access-key-use/ID", b"routine")
    settings = {"encrypted": True, "cloned": True}
    volume = {"volume": VOLUME.hex()}
    assert node.lines() == [
        {"did": "volume.set", **volume, "name": "v", "state": "created", "settings": settings},
        {"did": "volume.key", **volume},
        {"did": "kv.put", "key": "access-key/ID", "user": "ann"},
        {"did": "kv.put", "key": "access-key/ID", "undecoded": True},
        {"did": "kv.put", "key": "geo/01/busan"},
    ]

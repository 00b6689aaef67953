"""Encoded journal entries and control state, against golden bytes.

`dfs.volume.entries` names the fields of each kind of entry. The *control state* is the part of a
checkpoint entry that holds the volume's parameters, sessions and write lease. `(3 << 26) + 1` is
the session ID with the node number 3 and the counter 1.
"""

from pathlib import Path
from typing import get_args

import pytest

from dfs.base.codec import unpack
from dfs.errors import Corrupt
from dfs.metadata.leader.clients.spent_nonces import SpentNonces
from dfs.metadata.leader.locking.absences import placeholder_of
from dfs.metadata.leader.sessions import ControlState, SessionRecord
from dfs.metadata.leader.view.tail import kind_of
from dfs.volume import entries
from dfs.volume.effects import ADD, DELETE, DELETE_RANGE, PATCH, PUT
from dfs.volume.grants.leases import LeaseStep, LeaseTable
from dfs.volume.records.entry_types import (
    CloseEntry,
    GenesisEntry,
    KnownEntry,
    MarkEntry,
    SessionEntry,
    SubtreeLeaseEntry,
    UnknownEntry,
    VolumeLeaseEntry,
    closed_by,
    pack_entry,
    pack_genesis,
    unpack_entry,
)
from dfs.wire.methods.session_rpc import LastCommit
from tests.unit.metadata.leader import golden_journal

GOLDEN = Path(__file__).parents[3] / "data" / "home-entries-v1.txt"

CONTROL = ControlState(
    {"salt": b"s" * 16, "n": 3, "w": 2, "compress": True, "class": "strict", "name": "home"},
    [
        SessionRecord((3 << 26) + 1, "rw", b"n" * 16, "host:1", 12, 345, (True, False)),
        SessionRecord((3 << 26) + 2, "ro", b"m" * 16, ""),
    ],
    2,  # the epoch of the write lease
    (3 << 26) + 1,  # its holder
    1 << 30,  # the bytes of the tree
)
EFFECTS = (
    (PUT, b"k" * 9, b"\x91\x01"),
    (PATCH, b"k" * 9, ((7, ADD, -1),)),
    (DELETE, b"l" * 9),
    (DELETE_RANGE, b"m" * 9, b"n" * 9),
)


def with_subtree_leases():
    table = LeaseTable()
    table.apply(340, SubtreeLeaseEntry(epoch=4, holder=7, step=LeaseStep.WRITE, roots=(99,)))
    table.apply(341, SubtreeLeaseEntry(epoch=5, holder=8, step=LeaseStep.READ, roots=(100,)))
    return ControlState(table.save(345, {"n": 3}), [], table.epoch, 0, 0).encode()


ENTRIES = {
    "data": (entries.DATA, (((3 << 26) + 1, 12, (True, False), EFFECTS),)),
    "config": (entries.CONFIG, 2, (1, 2, 4)),
    "session": (entries.SESSION, (3 << 26) + 1, "rw", b"n" * 16, "host:1"),
    "exclusive": (entries.SESSION, (3 << 26) + 3, "rwx", b"x" * 16, "database"),
    "close": (entries.CLOSE, ((3 << 26) + 1,)),
    "succession": (entries.CLOSE, ((3 << 26) + 1,), -2, (3 << 26) + 2),
    "placeholder": (entries.SESSION, *placeholder_of((3 << 26) + 1)),
    "grants": (entries.CLOSE, (), -7, ((99, True, 0, 9, 1),)),
    "mark": (entries.CLOSE, (), 7),
    "flush": (entries.CLOSE, (), -1),
    "genesis": (entries.GENESIS, CONTROL.params, 1, (1, 2, 3)),
    "checkpoint": (entries.CHECKPOINT, 344, b"r" * 32, CONTROL.encode()),
    "delegation": (entries.DELEGATION, 2, 0),
    "revocation": (entries.DELEGATION, 3, 0, (3 << 26) + 1),
    "inheritance": (entries.DELEGATION, 3, (3 << 26) + 2, (3 << 26) + 1),
    "subtree_grant": (entries.DELEGATION, 4, 0, 0, (7, int(LeaseStep.WRITE), (99,))),
    "subtree_return": (entries.DELEGATION, 5, 0, 0, (7, int(LeaseStep.RETURN), (99, 100))),
    "subtree_inheritance": (entries.DELEGATION, 6, 0, 7, (8, int(LeaseStep.INHERIT), (99,))),
    "subtree_checkpoint": (entries.CHECKPOINT, 344, b"r" * 32, with_subtree_leases()),
}


def golden():
    return dict(line.split() for line in GOLDEN.read_text().splitlines())


@pytest.mark.parametrize("name", ENTRIES)
def test_the_entry_encoding_is_unchanged(name):
    kind, *body = ENTRIES[name]
    encoded = entries.encode(kind, 1_700_000_000_000_000_000, *body)
    assert encoded.hex() == golden()[name]
    assert entries.decode(encoded) == (kind, 1_700_000_000_000_000_000, tuple(body))
    assert kind_of(encoded) == kind
    assert pack_entry(unpack_entry(encoded), stamp=1_700_000_000_000_000_000) == encoded


def test_control_state_is_read_back():
    body = entries.decode(bytes.fromhex(golden()["checkpoint"])).body
    control = ControlState.decode(body[2])
    assert control.encode() == CONTROL.encode()
    assert [s.sid for s in control.sessions] == [s.sid for s in CONTROL.sessions]


@pytest.mark.parametrize(
    "value", [None, (), (2, {}, (), 0, 0, 0), (1, {}, ((1,),), 0, 0, 0), (1, {}, (), 0, 0)]
)
def test_control_state_of_another_shape_is_refused(value):
    with pytest.raises(Corrupt):
        ControlState.decode(value)


def test_an_invalid_entry_has_no_kind():
    assert kind_of(b"") == kind_of(b"\x93\x02\x00") == kind_of(b"abc") == -1
    assert unpack(bytes.fromhex(golden()["close"]))[1] == entries.CLOSE


def test_entries_say_which_sessions_end():
    ended = {name: closed_by(unpack_entry(bytes.fromhex(h))) for name, h in golden().items()}
    sid = (3 << 26) + 1
    assert {name: sids for name, sids in ended.items() if sids} == {
        "subtree_inheritance": (7,),
        "close": (sid,),
        "succession": (sid,),
        "revocation": (sid,),
        "inheritance": (sid,),
    }


def test_the_leader_writes_and_applies_every_type_of_entry_as_release_0_6_does(monkeypatch):
    # Checkpoints have gained one parameter since, which the next test covers.
    monkeypatch.setattr(SpentNonces, "save", lambda _self, params: params)
    # The outcome of a session without commits has gained the session's ID.
    outcome = property(lambda session: LastCommit(session.no, session.seq, session.results))
    monkeypatch.setattr(SessionRecord, "outcome", outcome)
    recorded = GOLDEN.with_name("leader-journal-v1.txt").read_text().splitlines()
    assert list(golden_journal.lines()) == recorded
    written = {type(unpack_entry(bytes.fromhex(line.split()[1]))) for line in recorded}
    assert written == set(get_args(KnownEntry)) - {GenesisEntry}


def test_a_checkpoint_stores_the_nonces_of_ended_sessions_with_commits():
    written = dict(line.split()[:2] for line in golden_journal.lines())
    checkpoint = unpack_entry(bytes.fromhex(written["Checkpoint"]))
    params = ControlState.decode(checkpoint.control).params
    assert params["spent_nonces"] == (golden_journal.nonce(21),)


def test_a_new_journal_begins_with_the_golden_genesis():
    genesis = pack_genesis(CONTROL.params, (1, 2, 3), stamp=1_700_000_000_000_000_000)
    assert genesis.hex() == golden()["genesis"]


@pytest.mark.parametrize(
    ("kind", "body", "expected"),
    [
        (entries.CLOSE, ((7,),), CloseEntry(sids=(7,), successor=0)),
        (entries.CLOSE, ((7,), -9, 8), CloseEntry(sids=(7,), successor=0)),
        (entries.CLOSE, ((), entries.JOURNALED), CloseEntry(sids=(), successor=0)),
        (entries.CLOSE, ((), 0, "newer"), MarkEntry(cycle=0)),
        (entries.DELEGATION, (2, 7), VolumeLeaseEntry(epoch=2, holder=7, closed=0)),
        (entries.SESSION, (7, "rw", b"n", "a", "newer"), SessionEntry(7, "rw", b"n", "a")),
        (99, (7,), UnknownEntry(kind=99)),
    ],
)
def test_shorter_and_longer_entries_of_other_releases_are_read(kind, body, expected):
    entry = unpack_entry(entries.encode(kind, 1, *body))
    assert type(entry) is type(expected)
    assert entry == expected

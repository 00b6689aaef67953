"""The file of saved changes is stable, private, sealed with the volume's key, and checked."""

import os
import stat
from pathlib import Path

import pytest

from dfs.chunks.sealing import Sealer
from dfs.client.saved import records
from dfs.client.saved.changes import SavedCommit, SavedFile, SavedWrite, UnsyncedChanges
from dfs.client.session.commit.stranded import StrandedChanges, StrandedOperation
from dfs.errors import Corrupt, InUse, NotFound, WrongVersion
from dfs.mounts.saved.change_file import SavedHeader, file_parts
from dfs.mounts.saved.directory import SavedChanges, find_saved
from dfs.volume import effects, items
from dfs.volume.gaps import OmittedPart
from dfs.volume.grants.locks import LockTarget, RangeLock
from dfs.volume.localtxn import CopiedRange, LocalTxn
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import ALL, NodeCache
from dfs.volume.view import View

GOLDEN = Path(__file__).parents[3] / "data" / "saved-changes-1.bin"
HEADER = SavedHeader(b"/etc/dfs/cluster.json", b"c" * 16, "v", b"v" * 16, b"/mnt/\xff", False, 7)
SALT = bytes(16)
SECRET = b"salary list"


def example(inodes=40):
    """Return changes to inode 20 with every kind of record."""
    stored = [(items.inode_key(ino), b"inode %d" % ino) for ino in range(10, 10 + inodes)]
    root, blobs = tree.build(stored, SALT)
    view = View(NodeCache(ALL), root, 9, SALT)
    view.nodes.add(blobs)
    txn = LocalTxn(view)
    txn.get(items.inode_key(20))
    txn.put(items.inode_key(20), b"changed")
    txn.delete_range(items.extent_key(20, 0), items.extent_key(20, 5))
    txn.copied = CopiedRange(21, 1, 0, 0, 5)
    view.commit_local(txn.changes, txn.ranges, 1)
    view.gaps[items.inode_key(22)] = [(8, (effects.PUT, items.inode_key(22), b"queued"))]
    view.gaps[items.inode_key(23)] = [(9, OmittedPart(9, 4, [items.inode_key(23)]))]
    stranded = StrandedChanges(
        sid=3,
        nonce=b"nonce",
        view=view,
        operations=[StrandedOperation(6, txn, 100, 0.0)],
        last_sent=5,
        since=8,
        had_write_lease=True,
        had_commit_in_flight=True,
        locks=[(LockTarget(20, flock=True), RangeLock(0, 9, 1, (0, 1)))],
        retained={b"i" * 32: [b"chunk"]},
    )
    commit = SavedCommit(b"nonce", 4, 0, None, has_appends=True)
    file = SavedFile(20, 1, 3, b"inode 20", commit, [SavedWrite(3, SECRET, was_sent=True)])
    return UnsyncedChanges("mount", 2, False, 0, stranded, [file], {20: None, 1: (1, b"name")})


def save(directory, changes=None, sealer=None):
    header = HEADER._replace(encrypted=sealer is not None)
    with SavedChanges.creating(directory, header, changes or example(), sealer) as saved:
        return saved


def test_the_golden_file_is_written_and_read(tmp_path):
    saved = save(tmp_path)
    assert (saved.path / "changes").read_bytes() == GOLDEN.read_bytes()
    changes = saved.begin_attempt()
    assert (
        b"".join(file_parts(saved.header(), records.encode(changes), None)) == GOLDEN.read_bytes()
    )
    assert changes.files == example().files
    view = changes.stranded.view
    found = [view.get(items.inode_key(ino)) for ino in (20, 21, 22)]
    assert found == [b"changed", b"inode 21", b"queued"]
    with pytest.raises(Missing):
        view.get(items.inode_key(23))


def test_only_the_tree_nodes_of_the_changed_inodes_are_saved(tmp_path):
    changes = example(inodes=20_000)._replace(inodes=dict.fromkeys(range(20, 20_000, 7000)))
    view = save(tmp_path, changes).begin_attempt().stranded.view
    assert view.get(items.inode_key(7020)) == b"inode 7020"
    assert view.get(items.inode_key(14_020)) == b"inode 14020"
    assert len(view.nodes) < len(changes.stranded.view.nodes) / 4


def test_saved_changes_are_private_and_need_the_key_of_an_encrypted_volume(tmp_path):
    earlier = os.umask(0)
    try:
        saved = save(tmp_path / "saved", sealer=Sealer(b"k" * 32))
    finally:
        os.umask(earlier)
    for path in saved.path.parent, saved.path, saved.path / "changes":
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0
    assert SECRET not in (saved.path / "changes").read_bytes()
    assert saved.begin_attempt().files == example().files
    saved.sealer = Sealer(b"x" * 32)
    with pytest.raises(Corrupt):
        saved.begin_attempt()


def test_every_damaged_or_cut_file_is_refused(tmp_path):
    saved = save(tmp_path)
    whole = GOLDEN.read_bytes()
    for at in range(0, len(whole), 7):
        for damaged in whole[:at], whole[:at] + bytes([whole[at] ^ 0x40]) + whole[at + 1 :]:
            (saved.path / "changes").write_bytes(damaged)
            with pytest.raises((Corrupt, WrongVersion)):
                saved.begin_attempt()


def test_changes_are_in_doubt_after_an_attempt_that_has_not_ended(tmp_path):
    saved = save(tmp_path)
    changes = saved.begin_attempt()
    assert not changes.stranded.in_doubt
    assert saved.begin_attempt().stranded.in_doubt
    saved.replace(changes)
    assert not saved.begin_attempt().stranded.in_doubt


def test_changes_are_in_doubt_if_their_mount_dies_before_it_has_dropped_them(tmp_path):
    with pytest.raises(SystemExit), SavedChanges.creating(tmp_path, HEADER, example(), None):
        raise SystemExit
    (saved,) = find_saved(tmp_path)
    assert saved.begin_attempt().stranded.in_doubt


def test_one_process_at_a_time_has_the_changes(tmp_path):
    saved = save(tmp_path)
    with saved.locked():
        with pytest.raises(InUse), saved.locked():
            pass
        saved.remove()
    with pytest.raises(NotFound), saved.locked():
        pass
    assert not any(tmp_path.iterdir())

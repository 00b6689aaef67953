"""No way to write opens a file to more users, at any step, and a repeated copy ends as it should.

Each round builds a source and a target with random owners, modes and ACLs, and runs one way to
write with a random umask. After every change of the target, the test computes who can read each
file. The round then starts afresh, kills the copy at a random step, and repeats it.
"""

import contextlib
import os
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.client.posix import acl, permission_rule
from dfs.client.transfer import directories
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.sync import TreeSync
from dfs.client.volume import Volume
from tests.property import access_model as model
from tests.property.ways_to_write import WAYS, Silent
from tests.unit.client.support import filesystem, new_leader

pytestmark = [
    pytest.mark.realtime,  # a virtual clock would race while threads wait for the disk
    pytest.mark.needs("root"),
]

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 6))]
LOCAL_CHANGES = "chmod", "chown", "setxattr", "removexattr", "rename", "mkdir", "unlink", "rmdir"
SOURCE_SIZES = range(1, 100)  # The files of the target are larger.


class Killed(BaseException):
    """Like `kill -9`, it also prevents every later change, so nothing is cleaned up."""


def is_in_copy():
    try:
        task = trio.lowlevel.current_task()
    except RuntimeError:  # the thread of fsspec
        return True
    while task.name != "copy" and task.parent_nursery:
        task = task.parent_nursery.parent_task
    return task.name == "copy"


def build(home, random):
    """Create `from/tree` and `to/tree`, whose names overlap. Each file has a size of its own."""
    sizes = {"from": iter(SOURCE_SIZES), "to": iter(range(100, 200))}
    for side in "from", "to":
        tree = home / side / "tree"
        for directory in "", "a", "a/b", "c":
            if directory and (random.random() < 0.2 or not (tree / directory).parent.exists()):
                continue
            (tree / directory).mkdir(parents=True)
            names = ["f", "g"] + (["old0", "old1"] if side == "to" else [])
            for name in names:
                if random.random() < (0.15 if name.startswith("old") else 0.6):
                    (tree / directory / name).write_bytes(bytes(next(sizes[side])))
        for path in sorted([tree, *tree.rglob("*")]):
            uid, gid, mode, listed = model.random_permissions(random, is_dir=path.is_dir())
            os.chown(path, uid, gid)
            path.chmod(mode)
            if listed:
                os.setxattr(path, acl.ACCESS, listed)
            if path.is_dir() and random.random() < 0.3:
                os.setxattr(path, acl.DEFAULT, model.random_acl(random, (0, 5, 7)))
            if side == "from":
                os.setxattr(path, "user.origin", path.name.encode())
            os.utime(path, (1, random.randrange(1000)))


class Observer:
    """Judges each state of the target."""

    def __init__(self, way, source, before):
        self.way, self.source, self.before = way, source, before
        self.originals = {seen.size: path for path, seen in source.items() if not seen.is_dir}

    def check(self, now):
        for path, seen in now.items():
            if not seen.is_dir and seen.size:
                gained = model.readers(now, path) - self._allowed(now, path)
                assert not gained, f"{'/'.join(path)} has gained {len(gained)} readers"

    def _allowed(self, now, path):
        size, way = now[path].size, self.way
        if size not in SOURCE_SIZES:  # old content
            (old,) = [name for name, seen in self.before.items() if seen.size == size]
            return model.readers(self.before, old)
        final = self.originals[size]
        owners = {now[path[:depth]].permissions.uid for depth in range(len(path) + 1)}
        if way.copies_permissions:  # A directory may admit its next owner before the chown.
            owners |= {self.source[final[:depth]].permissions.uid for depth in range(len(final))}
        as_owners = {user for user in model.USERS if user.uid in owners}
        from_source = self._readers_of_original(now, path, final) | as_owners
        if final not in self.before or way.copies_permissions:
            return from_source
        replaced = self.before[final].permissions
        if permission_rule.is_public(replaced):
            return from_source
        own_readers = model.who_may(replaced, 4)
        return own_readers | from_source if path != final else own_readers

    def _readers_of_original(self, now, path, final):
        if not self.way.has_original:
            return model.USERS
        users = set(model.USERS)
        for depth in range(0 if self.way.copies_directories else len(final), len(final) + 1):
            permissions, is_file = self.source[final[:depth]].permissions, depth == len(final)
            groups = {permissions.gid}
            # As with cp(1), the rights of the original's group go to the group of the copy.
            if not self.way.keeps_group or (not is_file and self.way is WAYS["fsspec-copy"]):
                groups.add(now[path[:depth]].permissions.gid)
            right = 4 if is_file else 1
            users &= set().union(
                *(model.who_may(permissions._replace(gid=g), right) for g in groups)
            )
        return users


@contextlib.contextmanager
def umask(mask):
    previous = os.umask(mask)
    try:
        yield
    finally:
        os.umask(previous)


async def play(way, home, seed, kill_at=None):
    """Return the number of steps of the first run, and the target in the end."""
    random = Random(seed)
    build(home, random)
    async with filesystem(new_leader()) as fs:
        volume = Volume(fs, fs._chunks)
        job = SyncJob(LocalTree(b"/"), VolumeTree("v", fs, fs._chunks), SyncOptions(), Silent())
        await TreeSync(job, SystemClock()).run(
            [bytes(home / "from"), bytes(home / "to")], b"/", into=True
        )
        above = (await volume.stat("to")).ino

        async def look():
            if way.is_download:
                return model.look_locally(home / "to/tree")

            def read(txn):
                return model.look_in_volume(txn, fs.namespace.find(txn, above, b"tree")[1])

            return await fs.session.read(read)

        source = model.look_locally(home / "from/tree")
        observer = Observer(way, source, await look())
        steps, transact = 0, fs.session.transact

        def step():
            nonlocal steps
            if not is_in_copy():  # The file system's own tasks commit what it has accepted.
                return
            steps += 1
            if kill_at is not None and steps > kill_at:
                raise Killed

        async def observed_transaction(*args, **options):
            step()
            result = await transact(*args, **options)
            observer.check(await look())
            return result

        def observed_call(call, *args, **options):
            step()
            call(*args, **options)
            observer.check(model.look_locally(home / "to/tree"))

        files = sorted("/".join(path) for path, seen in source.items() if not seen.is_dir)
        with pytest.MonkeyPatch.context() as patch, umask(random.choice((0, 0o22, 0o27, 0o77))):
            if way.is_download:
                for name in LOCAL_CHANGES:
                    patch.setattr(os, name, partial(observed_call, getattr(os, name)))
            else:
                patch.setattr(fs.session, "transact", observed_transaction)
            context = SimpleNamespace(volume=volume, home=home, files=files, patch=patch)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(way.run, context, name="copy")
            except* Killed:
                kill_at = None
                await way.run(context)
        observer.check(end := await look())
        return steps, end


def comparable(seen):
    """Leave out a time that no original has given. The trees have times in 1970."""
    return seen._replace(mtime=0) if seen and seen.mtime > 10**13 else seen


@pytest.mark.sweep(SEEDS)
@pytest.mark.parametrize("name", WAYS)
async def test_no_step_adds_a_reader_and_a_repeated_copy_ends_alike(tmp_path, name, seed):
    way, seed = WAYS[name], f"{name} {seed}"
    steps, undisturbed = await play(way, tmp_path / "first", seed)
    sizes = {seen.size for seen in model.look_locally(tmp_path / "first/from").values()}
    assert name == "sync-update" or sizes <= {seen.size for seen in undisturbed.values()}
    if way.is_resumable:
        _, repeated = await play(way, tmp_path / "second", seed, Random(seed).randrange(steps))
        for path in sorted(repeated.keys() | undisturbed.keys()):
            assert comparable(repeated.get(path)) == comparable(undisturbed.get(path)), path


MUTANTS = {
    "forgets the replaced file": (
        "put",
        permission_rule,
        "replacing",
        lambda _, original, __: original,
    ),
    "ignores a private directory": ("put", permission_rule, "gate_of", lambda *_: None),
    "opens directories at once": ("sync-up", directories, "_opens", lambda *_: False),
}


@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
async def test_the_observer_finds_a_broken_rule(tmp_path, monkeypatch, mutant):
    name, module, function, replacement = MUTANTS[mutant]
    monkeypatch.setattr(module, function, replacement)

    async def search():
        for seed in range(60):
            await play(WAYS[name], tmp_path / str(seed), seed)

    with pytest.raises((AssertionError, BaseExceptionGroup)) as raised:
        await search()
    assert "has gained" in repr(raised.value)


@pytest.mark.parametrize("name", [name for name, way in WAYS.items() if not way.copies_permissions])
async def test_replaced_file_keeps_the_acl_of_samba(tmp_path, name):
    for side, content in ("from", b"new"), ("to", b"older"):
        (tmp_path / side / "tree").mkdir(parents=True)
        (tmp_path / side / "tree/f").write_bytes(content)
    local = tmp_path / "to/tree/f"
    os.setxattr(local, acl.WINDOWS, b"only the team")
    async with filesystem(new_leader()) as fs:
        volume = Volume(fs, fs._chunks)
        job = SyncJob(LocalTree(b"/"), VolumeTree("v", fs, fs._chunks), SyncOptions(), Silent())
        sides = [bytes(tmp_path / "from"), bytes(tmp_path / "to")]
        await TreeSync(job, SystemClock()).run(sides, b"/", into=True)
        with pytest.MonkeyPatch.context() as patch:
            await WAYS[name].run(
                SimpleNamespace(volume=volume, home=tmp_path, files=["f"], patch=patch)
            )
        if WAYS[name].is_download:
            found = local.read_bytes(), os.getxattr(local, acl.WINDOWS)
        else:
            found = (
                await volume.read_bytes("to/tree/f"),
                await volume.getxattr("to/tree/f", acl.WINDOWS),
            )
    assert found == (b"new", b"only the team")

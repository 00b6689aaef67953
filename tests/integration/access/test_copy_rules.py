"""No interface that copies or rewrites a file makes it readable by more users."""

import contextlib
import io
import itertools
import os
import subprocess
from pathlib import PurePath
from types import SimpleNamespace

import fsspec
import pytest
import trio

import dfs.blocking
from dfs.cli.runner import run
from dfs.client.posix import acl, namespace
from dfs.client.transfer import overlap
from dfs.fsspec import pool
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.multipart import ChosenPart
from tests.unit.s3.store.support import put

pytestmark = [pytest.mark.realtime, pytest.mark.full]

NO_ID = 2**32 - 1
USERS = list(itertools.product((7, 8), (os.getegid(), 9)))  # (uid, gid)
FILES = ("private", "one-user", "all-but-one", "closed/inside")


def access_list(user, group, other):
    """Return an ACL with an entry for user 7."""
    entries = [(acl.USER_OBJ, 6, NO_ID), (acl.USER, user, 7), (acl.GROUP_OBJ, group, NO_ID)]
    return acl.encode([*entries, (acl.MASK, 4, NO_ID), (acl.OTHER, other, NO_ID)])


def command(*words):
    assert run([*map(str, words)]) == 0


def permitted(path, wanted):
    found = path.stat()
    listed = os.fsdecode(acl.ACCESS) in os.listxattr(path)
    entries = acl.decode(os.getxattr(path, acl.ACCESS)) if listed else acl.from_mode(found.st_mode)
    return {u for u in USERS if acl.grants(entries, (found.st_uid, found.st_gid), u, wanted)}


def readers(path):
    return permitted(path, 4) & permitted(path.parent, 1)


@pytest.fixture(scope="module")
def source(shared_cluster, tmp_path_factory):
    """A local tree, which is also at rules:/tree."""
    tree = tmp_path_factory.mktemp("rules") / "tree"
    tree.mkdir()
    (tree / "closed").mkdir(0o700)
    for name in FILES:
        (tree / name).write_text(name)
    (tree / "private").chmod(0o600)
    os.setxattr(tree / "one-user", acl.ACCESS, access_list(4, 0, 0))
    os.setxattr(tree / "all-but-one", acl.ACCESS, access_list(0, 4, 4))
    assert [len(readers(tree / name)) for name in FILES] == [0, 2, 2, 0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DFS_CLUSTER", str(shared_cluster.dir))
        for volume in "rules", "rules-far":
            command("volume", "create", volume)
        for volume in "rules", "rules-far":
            command("sync", tree, f"{volume}:/tree")
        command("snapshot", "create", "rules", "start")
        yield tree
    pool.pool_thread().close()


@pytest.fixture
def fs(source, shared_cluster, monkeypatch):
    monkeypatch.setenv("DFS_CLUSTER", str(shared_cluster.dir))
    return fsspec.filesystem("dfs")


def volume_copy(c):
    with dfs.blocking.open_volume(None, "rules") as volume:
        volume.copy("tree", c.name)


def fsspec_move(c):
    c.fs.copy("rules-far/tree", "rules-far/moved", recursive=True)
    c.fs.mv("rules-far/moved", c.url)


def fsspec_transaction(c):
    volume_copy(c)
    with c.fs.transaction:
        for name in FILES:
            c.fs.pipe(f"{c.url}/{name}", name.encode())


def put_stream(c):
    volume_copy(c)
    for name in FILES:
        c.patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(name.encode())))
        command("put", "-f", "-", f"{c.place}/{name}")


def s3(c, action):
    async def change():
        async with dfs.open_volume(None, "rules", delegate=False) as volume:
            bucket = Bucket(volume.fs, umask=0o022)
            for name in FILES:
                key = f"{c.name}/{name}".encode()
                if action == "put":
                    await put(bucket, key, name.encode())
                    continue
                original = key if action == "metadata" else f"tree/{name}".encode()
                if original != key:
                    await volume.remove(key)
                async with bucket.open(original) as old:
                    if action == "parts":
                        upload = (await bucket.uploads.create(key, {})).id
                        part = await bucket.uploads.copy_part(key, upload, 1, old, 0, len(name))
                        await bucket.uploads.complete(key, upload, [ChosenPart(1, part.etag, {})])
                    else:
                        await bucket.copy(old, key, {"content-type": "text/csv"})

    volume_copy(c)
    trio.run(change)


COPIERS = {
    "put": lambda c: command("put", "-r", c.source, c.place),
    "put-p": lambda c: command("put", "-rp", c.source, c.place),
    "put-stream": put_stream,
    "get": lambda c: command("get", "-r", "rules:/tree", c.local),
    "get-p": lambda c: command("get", "-rp", "rules:/tree", c.local),
    "cp": lambda c: command("cp", "-r", "rules:/tree", c.place),
    "cp-far": lambda c: command("cp", "-r", "rules-far:/tree", c.place),
    "sync": lambda c: command("sync", c.source, c.place),
    "sync-no-xattrs": lambda c: command("sync", "--no-xattrs", "rules:/tree", c.local),
    "restore": lambda c: command("restore", "--at", "start", "rules:/tree", "--to", c.place),
    "volume-copy": volume_copy,
    "fsspec-copy": lambda c: c.fs.copy("rules/tree", c.url, recursive=True),
    "fsspec-copy-far": lambda c: c.fs.copy("rules-far/tree", c.url, recursive=True),
    "fsspec-put": lambda c: c.fs.put(str(c.source), c.url, recursive=True),
    "fsspec-get": lambda c: c.fs.get("rules/tree", str(c.local), recursive=True),
    "fsspec-move": fsspec_move,
    "fsspec-transaction": fsspec_transaction,
    "s3-put": lambda c: s3(c, "put"),
    "s3-copy": lambda c: s3(c, "copy"),
    "s3-parts": lambda c: s3(c, "parts"),
    "s3-metadata": lambda c: s3(c, "metadata"),
}


@pytest.mark.parametrize("name", COPIERS)
def test_copy_is_readable_by_no_more_users(source, fs, tmp_path, monkeypatch, name):
    local, place = tmp_path / "copy", f"rules:/{name}"
    targets = {"name": name, "local": local, "place": place, "url": f"rules/{name}"}
    COPIERS[name](SimpleNamespace(source=source, fs=fs, patch=monkeypatch, **targets))
    if not local.exists():
        command("sync", place, local)
    for file in FILES:
        assert (local / file).read_text() == file
        assert readers(local / file) <= readers(source / file), file
        if name not in ("sync-no-xattrs", "fsspec-put", "fsspec-get"):  # they copy no ACL
            assert readers(local / file) == readers(source / file), file


@pytest.mark.parametrize("target", ["rules", "rules-far"])
def test_recursive_fsspec_copy_keeps_links_that_it_does_not_enter(fs, target):
    top = f"links-to-{target}"
    fs.pipe(f"rules/{top}/v1/weights", b"1")
    with dfs.blocking.open_volume(None, "rules") as volume:
        volume.symlink(f"{top}/latest", "v1")
        volume.symlink(f"{top}/dangling", "nothing")
    fs.copy(f"rules/{top}", f"{target}/links", recursive=True)
    assert [e.get("destination") for e in fs.ls(f"{target}/links")] == ["nothing", "v1", None]
    fs.copy(f"rules/{top}/latest", f"{target}/entered", recursive=True)
    assert fs.cat(f"{target}/entered/weights") == b"1"


@pytest.mark.parametrize("volume", ["rules", "rules-far"])
def test_fsspec_copy_in_failed_transaction_is_discarded(fs, volume):
    fs.pipe(path := f"{volume}/undone/f", b"old")
    fs.start_transaction()
    fs.copy("rules/tree/private", path)
    fs.transaction.complete(commit=False)
    assert fs.cat(fs.find(f"{volume}/undone")) == {path: b"old"}
    with fs.transaction:
        fs.copy("rules/tree/private", path)
    assert fs.cat(fs.find(f"{volume}/undone")) == {path: b"private"}


def test_find_applies_repeated_conditions(fs, capfd):
    command("find", "rules:/tree", "--name", "p*", "--name", "*e")
    command("find", "rules:/tree", "--type", "d", "--type", "f")
    command("find", "rules:/tree", "--older", "2001-01-01", "--older", "now")
    assert capfd.readouterr().out == "rules:/tree/private\n"


@pytest.mark.mount
def test_delete_refuses_target_below_which_source_is_mounted(fs, shared_cluster, tmp_path, capfd):
    (point := tmp_path / "cloud").mkdir()
    shared_cluster.dfs("mount", "rules", point)
    try:
        for operands in ("rules:/tree", str(tmp_path)), (str(tmp_path), "rules:/tree"):
            assert run(["sync", "--delete", *operands]) == 1
            assert f"through the mount at {point}" in capfd.readouterr().err
        command("sync", "--delete", "--exclude", "/cloud", "rules:/tree", tmp_path)
    finally:
        shared_cluster.dfs("umount", point)
    assert len(fs.find("rules/tree")) == len(FILES)


@pytest.mark.mount
@pytest.mark.parametrize("release", ["today", "0.4"])
def test_delete_refuses_overlap_through_any_mount(
    fs, shared_cluster, tmp_path, monkeypatch, release
):
    top = f"teams-{release}"
    fs.pipe({f"rules/{top}/red/{name}": b"kept" for name in ("export/report", "raw/data")})
    red, bound = tmp_path / "red", tmp_path / "bound"
    for point in red, bound:
        point.mkdir()
    if release == "0.4":  # whose mounts do not know the attribute
        monkeypatch.setattr(overlap, "LOCATION_XATTR", b"system.unknown")
    with contextlib.ExitStack() as mounts:
        shared_cluster.dfs("mount", f"rules:/{top}/red", red)
        mounts.callback(shared_cluster.dfs, "umount", red)
        subprocess.run(["mount", "--bind", red / "export", bound], check=True)
        mounts.callback(subprocess.run, ["umount", bound], check=True)
        if release == "today":
            fs.mv(f"rules/{top}", f"rules/{(top := 'renamed')}")
        team = f"rules:/{top}/red"
        for pair in (f"{team}/export", red), (team, red), (team, bound), ("rules:/", red / "raw"):
            for source, target in pair, reversed(pair):
                assert run(["sync", "--delete", str(source), str(target)]) == 1, (source, target)
        assert fs.find(f"rules/{top}") == [
            f"rules/{top}/red/{n}" for n in ("export/report", "raw/data")
        ]
        command("sync", "--delete", f"{team}/raw", bound)  # These are side by side.
        command("sync", "--delete", red, f"rules-far:/{top}")
        assert os.listdir(bound) == ["data"]


def test_new_files_get_what_open_would_give(fs, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("public")
    team = acl.apply_mode(acl.decode(access_list(7, 5, 0)), 0o770, keep=False)
    previous = os.umask(0o077)
    try:
        with dfs.blocking.open_volume(None, "rules") as volume:
            for top, file, directory in ("umask", 0o600, 0o700), ("team", 0o660, 0o770):
                volume.mkdir(top)
                if top == "team":
                    volume.setxattr(top, acl.DEFAULT, acl.encode(team))
                monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"x")))
                command("put", "-", f"rules:/{top}/stream")
                command("mkdir", f"rules:/{top}/one")
                command("mkdir", "-p", f"rules:/{top}/two/three")
                volume.write_text(f"{top}/python", "x")
                fs.pipe(f"rules/{top}/parent/fsspec", b"x")
                fs.put(str(tmp_path / "file"), f"rules/{top}/uploaded")
                modes = {(attr.is_dir, attr.mode) for path, attr in volume.walk(top) if path != top}
                assert modes == {(False, file), (True, directory)}
                command("put", tmp_path / "file", f"rules:/{top}")
                assert volume.stat(f"{top}/file").mode == file & 0o644
    finally:
        os.umask(previous)


def test_restore_gives_access_back_only_with_preserve(fs, capfd):
    fs.pipe({"rules/revoked/key": b"old", "rules/revoked/public": b"old"})
    command("snapshot", "create", "rules", "open")
    fs.chmod("rules/revoked/key", 0o600)
    fs.chmod("rules/revoked/public", 0o666)
    for flags, mode in ("-f", 0o600), ("-fp", 0o644):
        command("restore", flags, "--at", "open", "rules:/revoked")
        assert [entry["mode"] & 0o777 for entry in fs.ls("rules/revoked")] == [mode, 0o644]
        assert ("1 path kept today's owner" in capfd.readouterr().err) == (flags == "-f")


def test_restore_into_a_kept_directory_keeps_out_whom_the_old_one_kept_out(fs):
    fs.pipe("rules/handed-over/d/secret", b"old")
    with dfs.blocking.open_volume(None, "rules") as volume:
        volume.chown("handed-over", 7, 7)
        volume.chmod("handed-over", 0o700)
        command("snapshot", "create", "rules", "private")
        volume.remove("handed-over/d", recursive=True)
        volume.chown("handed-over", 8, 9)
        volume.chmod("handed-over", 0o2770)
        command("restore", "-f", "--at", "private", "rules:/handed-over")
        assert [attr.mode for _, attr in volume.walk("handed-over")] == [0o2770, 0o700, 0o644]


def test_fsspec_move_onto_an_empty_directory_stays_private(fs):
    fs.pipe("rules/hr/pay", b"private")
    fs.chmod("rules/hr", 0o700)
    fs.mkdir("rules-far/archive/hr")
    fs.mv("rules/hr", "rules-far/archive/")
    assert fs.info("rules-far/archive/hr")["mode"] & 0o777 == 0o700


def test_restore_does_not_reopen_a_closed_file_under_an_old_name(fs):
    fs.pipe({"rules/aliases/key": b"secret", "rules/aliases/draft": b"secret"})
    with dfs.blocking.open_volume(None, "rules") as volume:
        volume.link("aliases/key.bak", "aliases/key")
        command("snapshot", "create", "rules", "aliased")
        volume.remove("aliases/key.bak")
        volume.rename("aliases/draft", "aliases/final")
        for name in "key", "final":
            volume.chmod(f"aliases/{name}", 0o600)
        command("restore", "-f", "--at", "aliased", "rules:/aliases")
        found = {
            entry.name: (entry.attr.mode, entry.attr.nlink) for entry in volume.scandir("aliases")
        }
    assert found == {"key": (0o600, 2), "key.bak": (0o600, 2), "draft": (0o600, 1)}


@pytest.mark.parametrize("verb", ["put", "get", "copy"])
@pytest.mark.parametrize("pattern", ["**/*.csv", "*/*.csv"])
def test_fsspec_pattern_keeps_the_files_of_a_private_directory_private(fs, tmp_path, verb, pattern):
    top, tree, copy = f"pattern-{verb}-{len(pattern)}", tmp_path / "tree", tmp_path / "copy"
    for name, mode in ("hr", 0o700), ("news", 0o755):
        (tree / name).mkdir(parents=True)
        (tree / name).chmod(mode)
        (tree / name / f"{name}.csv").write_text(name)
    command("sync", tmp_path, f"rules:/{top}")
    source = tree if verb == "put" else f"rules/{top}/tree"
    getattr(fs, verb)(f"{source}/{pattern}", f"{copy}/" if verb == "get" else f"rules/{top}/copy/")
    if verb != "get":
        command("sync", f"rules:/{top}/copy", copy)
    found = {path.name: readers(path) for path in copy.rglob("*.csv")}
    assert found == {"hr.csv": set(), "news.csv": set(USERS)}


def test_fsspec_put_through_dangling_links_stays_private(source, fs):
    with dfs.blocking.open_volume(None, "rules") as volume:
        volume.symlink("first", "second")
        volume.symlink("second", "/third")
    fs.put(str(source / "private"), "rules/first")
    assert (fs.cat("rules/third"), fs.info("rules/third")["mode"] & 0o777) == (b"private", 0o600)


def test_fsspec_get_accepts_path_objects(fs, tmp_path):
    fs.get(PurePath("rules/tree"), tmp_path, recursive=True)
    assert (tmp_path / "tree/closed/inside").read_text() == "closed/inside"


@pytest.mark.parametrize("verb", ["put", "get"])
def test_default_acl_adds_no_readers_to_an_fsspec_transfer(fs, tmp_path, verb):
    tree, team, top = tmp_path / "tree", tmp_path / "team", f"default-{verb}"
    tree.mkdir(0o750)
    (tree / "file").touch(0o640)
    team.mkdir()
    entries = acl.apply_mode(acl.decode(access_list(5, 5, 0)), 0o750, keep=False)
    os.setxattr(team, acl.DEFAULT, acl.encode(entries))
    command("sync", tmp_path, f"rules:/{top}")
    if verb == "put":
        fs.put(str(tree), f"rules/{top}/team", recursive=True)
        command("sync", f"rules:/{top}/team", team)
    else:
        fs.get(f"rules/{top}/tree", str(team), recursive=True)
    for name in "tree", "tree/file":
        assert permitted(team / name, 4) == permitted(tmp_path / name, 4)


@pytest.mark.parametrize("verb", ["put", "transaction", "get"])
@pytest.mark.parametrize("others", [0, 4])
def test_fsspec_keeps_the_acl_of_a_replaced_file_unless_it_is_public(fs, tmp_path, verb, others):
    new, old, top = tmp_path / "new", tmp_path / "old", f"replaced-{verb}-{others}"
    new.touch(0o640)
    old.touch()
    os.setxattr(old, acl.ACCESS, access_list(4, 4, others))
    expected = permitted(new if others else old, 4)
    command("sync", tmp_path, f"rules:/{top}")
    if verb == "get":
        fs.get(f"rules/{top}/new", str(old))
    else:
        with fs.transaction if verb == "transaction" else contextlib.nullcontext():
            fs.put(str(new), f"rules/{top}/old")
        command("sync", f"rules:/{top}", tmp_path)
    assert permitted(old, 4) == expected


@pytest.mark.parametrize("name", ["put", "sync", "fsspec-put"])
def test_copy_below_a_default_acl_is_private_at_its_creation(fs, tmp_path, monkeypatch, name):
    tree, top, modes = tmp_path / "tree", f"created-{name}", []
    tree.mkdir(0o750)
    (tree / "file").touch(0o640)
    os.setxattr(tmp_path, acl.DEFAULT, access_list(4, 4, 0))
    command("sync", tmp_path, f"rules:/{top}")
    inherit = namespace.inherit_access_list

    def record(*args):
        mode, flags = inherit(*args)
        modes.append(mode & 0o077)
        return mode, flags

    monkeypatch.setattr(namespace, "inherit_access_list", record)
    targets = {"place": f"rules:/{top}/copy", "url": f"rules/{top}/copy"}
    COPIERS[name](SimpleNamespace(source=tree, fs=fs, **targets))
    assert set(modes) == {0}
    assert fs.info(f"rules/{top}/copy")["mode"] & 0o044 == 0o040


@pytest.mark.parametrize("side", ["volume", "local"])
def test_default_acl_adds_no_readers_to_a_sync_without_xattrs(fs, tmp_path, side):
    tree, copy = tmp_path / "tree", tmp_path / "copy"
    tree.mkdir(0o750)
    (tree / "file").touch(0o640)
    entries = acl.apply_mode(acl.decode(access_list(5, 5, 0)), 0o750, keep=False)
    os.setxattr(tmp_path, acl.DEFAULT, acl.encode(entries))
    if side == "volume":
        command("sync", tmp_path, "rules:/bare")
        command("sync", "--no-xattrs", tree, "rules:/bare/copy")
        command("sync", "rules:/bare/copy", copy)
    else:
        command("sync", "--no-xattrs", tree, copy)
    for name in ".", "file":
        assert permitted(copy / name, 4) == permitted(tree / name, 4)

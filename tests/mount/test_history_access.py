"""Other users below `.snapshots` on a real mount, with the kernel's verdict on today's files."""

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from dfs.client.posix.acl import ACCESS, GROUP, USER
from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.acls import listed
from tests.mount.idmapping import SHIFT, shifted_mount
from tests.support.waiting import wait_until
from tests.unit.client.history.support import ONLY_OURS, keep

pytestmark = pytest.mark.mount

ALICE, BOB, OUTSIDER, TEAM = 5001, 5002, 5003, 6000
GROUPS = {ALICE: [TEAM], BOB: [TEAM], OUTSIDER: [], 0: []}
_names = itertools.count()


def run(user, where, script, *arguments):
    """Run a shell script as a user, who need not be able to reach the directory `where`."""
    return subprocess.run(
        ["sh", "-c", script, "sh", *arguments],
        cwd=where,
        user=user,
        group=user,
        extra_groups=GROUPS.get(user, []),
        capture_output=True,
        text=True,
        check=False,
    )


def readable(user, where, paths):
    """Return the paths that a user can open, which are files or directories."""
    script = 'for p; do if (: < "$p") 2>/dev/null; then echo "$p"; fi; done'
    return set(run(user, where, script, *paths).stdout.split())


def readers(where, path):
    return [user for user in (0, ALICE, BOB, OUTSIDER) if readable(user, where, [path])]


def snapshot(sides, volume, where):
    """Take a snapshot, and return its path below the mount's root."""
    name = f"s{next(_names)}"
    root = os.open(where, os.O_RDONLY)
    os.fsync(root)
    os.close(root)
    sides.cluster.ask(lambda cluster: keep(cluster, volume, name))
    return f".snapshots/{name}"


def home(sides, volume, *options):
    """Return a mount with alice's files in it, and the path of a snapshot of them."""
    where = sides.mount(volume, "--snapshots", *options, params=ONLY_OURS | {"acls": True})
    where.chmod(0o777)
    made = run(ALICE, where, "umask 022; mkdir -p a/d && echo secret > a/d/f && ln -s f a/d/l")
    assert made.returncode == 0, made.stderr
    return where, snapshot(sides, volume, where)


@pytest.mark.parametrize("options", [(), ("--exclusive",)], ids=["shared", "exclusive"])
def test_a_revocation_applies_at_once_to_what_the_kernel_has_cached(sides, options):
    volume = f"revoked{len(options)}"
    where, then = home(sides, volume, *options)
    changer = where if options else sides.mount(volume, which=1)
    uses = [f"{use} {then}/a/d{name}" for use, name in [("cat", "/f"), ("stat", "/f"), ("ls", "")]]
    uses.append(f"readlink {then}/a/d/l")
    os.chown(changer / "a", ALICE, TEAM)
    for mode, users in (
        (0o755, [0, ALICE, BOB, OUTSIDER]),
        (0o750, [0, ALICE, BOB]),
        (0o700, [0, ALICE]),
    ):
        (changer / "a").chmod(mode)
        for use in uses:
            tried = (0, ALICE, BOB, OUTSIDER)
            assert [user for user in tried if not run(user, where, use).returncode] == users, use


@pytest.mark.full
def test_the_owner_and_root_restore_a_deleted_tree_with_its_permissions(sides):
    where, _ = home(sides, "deleted")
    shared = listed(6, 4, 4, (USER, 6, BOB), mask=6)
    os.setxattr(where / "a/d/f", ACCESS, shared)
    os.setxattr(where / "a/d/f", "user.note", b"kept")
    then = snapshot(sides, "deleted", where)
    shutil.rmtree(where / "a")
    for path in "a", "a/d", "a/d/f":
        assert readers(where, f"{then}/{path}") == [0, ALICE]
    assert run(BOB, where, f"ls -l {then}").stderr == ""
    for user in ALICE, 0:
        assert run(user, where, f"cp -a {then}/a copy{user}").stderr == ""
        file = where / f"copy{user}/d/l"
        assert file.read_text() == "secret\n"
        assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (ALICE, 0o664)
        assert (os.getxattr(file, ACCESS), os.getxattr(file, "user.note")) == (shared, b"kept")


def test_root_of_a_user_namespace_reads_only_the_files_of_that_namespace(sides):
    where, then = home(sides, "namespaces")
    (where / "a/d/f").unlink()
    script = f"unshare --user --map-root-user --pid --fork cat {then}/a/d/f"
    if run(ALICE, where, "unshare --user --map-root-user true").returncode:
        pytest.skip("users may not create user namespaces")
    assert run(ALICE, where, script).stdout == "secret\n"
    assert "Permission denied" in run(OUTSIDER, where, script).stderr


def test_squashed_root_is_checked_as_the_anonymous_user(sides):
    where, then = home(sides, "squashed")
    squashed = sides.mount("squashed", "--snapshots", "--root-squash")
    assert readers(squashed, f"{then}/a/d/f") == [0, ALICE, BOB, OUTSIDER]
    (where / "a/d/f").chmod(0o600)
    assert readers(squashed, f"{then}/a/d/f") == [ALICE]


@pytest.mark.full
def test_the_group_of_a_mount_with_gid_restores_the_files_of_other_groups(sides):
    where, then = home(sides, "grouped")
    (where / "a/d/f").unlink()
    grouped = sides.mount("grouped", "--snapshots", f"--gid={TEAM}")
    assert readers(grouped, f"{then}/a/d/f") == [0, ALICE, BOB]


@pytest.mark.kernel_transport("libfuse 3.14 does not know FUSE_ALLOW_IDMAP")
@pytest.mark.needs("Linux 6.15")  # for the mappings in statmount
@pytest.mark.full
def test_the_owner_restores_through_an_idmapped_mount(sides, tmp_path):
    where, then = home(sides, "idmapped")
    (where / "a/d/f").unlink()
    path = f"{then}/a/d/f"
    with shifted_mount(where, tmp_path) as pod:
        assert readable(SHIFT + ALICE, pod, [path])
        assert not readable(SHIFT + BOB, pod, [path])
        assert readers(where, path) == [0, ALICE]


def test_a_caller_outside_the_pid_namespace_reads_nothing_that_was_closed(sides, tmp_path):
    where, then = home(sides, "pidless")
    command = ["unshare", "--pid", "--fork", "--kill-child", sys.executable, "-m", "dfs.cli.main"]
    command += ["mount", "--foreground", "--snapshots", "pidless", tmp_path]
    with subprocess.Popen(command, env=sides.cluster.env) as process:
        try:
            wait_until(lambda: mounts_at(str(tmp_path)), 60, "the mount")
            assert readable(OUTSIDER, tmp_path, [f"{then}/a/d/f"])
            (where / "a/d/f").chmod(0o600)
            assert not readable(OUTSIDER, tmp_path, [f"{then}/a/d/f"])
        finally:
            subprocess.run(["umount", tmp_path], check=False)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(60)


def test_only_a_mount_that_asks_for_it_has_the_directory(sides):
    asking, then = home(sides, "asking")
    assert (asking / then).is_dir()
    plain = sides.mount("asking")
    assert (plain / "a/d/f").exists()
    assert not (plain / ".snapshots").exists()


def tree(top):
    """Return the inode of each path below a mount's root."""
    return {str(path.relative_to(top.parent)): path.stat().st_ino for path in top.rglob("*")}


def set_permissions(random, path):
    os.chown(path, random.choice([ALICE, BOB]), random.choice([TEAM, ALICE, OUTSIDER]))
    if random.random() < 0.3:
        named = [(USER, random.choice([0, 5]), OUTSIDER), (GROUP, random.choice([0, 5]), TEAM)]
        group, other, mask = (random.choice([0, 5, 5]) for _ in range(3))
        os.setxattr(path, ACCESS, listed(7, group, other, *named, mask=mask))
    else:
        path.chmod(random.choice([0o755, 0o755, 0o755, 0o750, 0o711, 0o705, 0o744, 0o700]))


def change(random, top):
    paths = sorted(top.rglob("*"))
    path = random.choice(paths)
    target = random.choice([top, *filter(Path.is_dir, paths)]) / f"n{next(_names)}"
    action = random.choice(["permissions", "permissions", "move", "link", "replace", "delete"])
    if action == "move" and path not in target.parents:
        path.rename(target)
    elif action == "link" and path.is_file():
        target.hardlink_to(path)
    elif action == "replace" and path.is_file():
        target.touch()
        set_permissions(random, target)
        target.rename(path)
    elif action == "delete" and len(paths) > 20:
        (shutil.rmtree if path.is_dir() else os.unlink)(path)
    else:
        set_permissions(random, path)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_readers_of_a_snapshot_are_those_of_both_then_and_today(sides, seed):
    random = Random(seed)
    where = sides.mount("random", "--snapshots", params=ONLY_OURS | {"acls": True})
    top = where / f"seed{seed}"
    for names in itertools.product("abc", "de", "fghi"):
        top.joinpath(*names[:2]).mkdir(parents=True, exist_ok=True)
        top.joinpath(*names).touch()
    for name in "abc":
        (top / name / "link").hardlink_to(top / "a/d/f")
    for path in sorted(top.rglob("*")):
        set_permissions(random, path)
    old, users = tree(top), (ALICE, BOB, OUTSIDER)
    owners = {path: (where / path).stat().st_uid for path in old}
    before = {user: readable(user, where, old) for user in users}
    then = snapshot(sides, "random", where)

    def enters(user, path):
        """Whether today's directories let a user pass where the old ones of the path do."""
        for above in map(str, Path(path).parents[:-2]):
            now = [name for name, ino in new.items() if ino == old[above]]
            if not now or run(user, where, 'cd "$1"', *now).returncode:
                return False
        return True

    for _ in range(5):
        for _ in range(4):
            change(random, top)
        new = tree(top)
        for user in users:
            today = readable(user, where, new)
            inodes = {new[path] for path in today}
            got = {str(path) for path in readable(user, where, [f"{then}/{p}" for p in old])}
            for path, ino in old.items():
                if ino in new.values():
                    may = ino in inodes
                else:
                    may = owners[path] == user and (path in today or path not in new)
                may = may and path in before[user]
                if f"{then}/{path}" in got:
                    assert may, (user, path)
                elif may:
                    assert not enters(user, path), (user, path)

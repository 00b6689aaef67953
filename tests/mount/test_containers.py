"""What container runtimes do with a mount: bind one file, map user IDs, use a PID namespace."""

import contextlib
import os
import subprocess
import sys
import threading
from collections import Counter

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.idmapping import SHIFT, shifted_tree
from tests.support.plugins.needs import require
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount


@contextlib.contextmanager
def bound(file, target):
    target.touch()
    subprocess.run(["mount", "--bind", file, target], check=True)
    try:
        yield target
    finally:
        subprocess.run(["umount", target], check=True)


def used_inodes(where):
    found = os.statvfs(where)
    return found.f_files - found.f_ffree


def replace(path):
    path.with_suffix(".new").write_text("new")
    path.with_suffix(".new").rename(path)


@pytest.mark.full
@pytest.mark.parametrize("remove", [replace, os.unlink])
@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_bound_file_outlives_its_name(sides, tmp_path, remove, elsewhere):
    if elsewhere:
        require("Linux 6.18")  # for FUSE_NOTIFY_PRUNE
    where = sides.mount("bound")
    remover = sides.mount("bound", which=1) if elsewhere else where
    (where / "conf").unlink(missing_ok=True)
    wait_until(lambda: used_inodes(where) == 1, what="the files of other tests to be purged")
    (where / "conf").write_text("old")
    with bound(where / "conf", tmp_path / "conf") as inside:
        remove(remover / "conf")
        # Another file is removed later and purged: by then this one would be gone too.
        (remover / "marker").touch()
        (remover / "marker").unlink()
        held = 2 + (remove is replace)
        wait_until(lambda: used_inodes(remover) <= held, what="the marker to be purged")
        assert inside.read_text() == "old"
        with inside.open("a") as file:
            file.write(" and more")
        assert inside.read_text() == "old and more"
        inside.write_text("short")
        assert inside.read_text() == "short"
        assert used_inodes(remover) == held
        assert [path.read_text() for path in where.iterdir()] == ["new"] * (held - 2)
    wait_until(lambda: used_inodes(remover) == held - 1, what="the bound file to be purged")


@pytest.mark.full
def test_the_space_of_a_removed_file_is_free_at_once(sides):
    where = sides.mount("roomy", params={"quota_bytes": 1 << 20})
    for _ in range(50):
        fd = os.open(where / "file", os.O_CREAT | os.O_WRONLY)
        os.ftruncate(fd, 1 << 20)
        os.close(fd)
        os.unlink(where / "file")
    assert used_inodes(where) == 1


@pytest.mark.kernel_transport("libfuse 3.14 does not know FUSE_ALLOW_IDMAP")
@pytest.mark.needs("Linux 6.12")  # for idmapped FUSE mounts
def test_an_idmapped_mount_shifts_owners(mnt):
    (mnt / "roots").touch()
    with shifted_tree(mnt) as tree:
        assert os.stat("roots", dir_fd=tree).st_uid == SHIFT
        work = f"import os; os.fchdir({tree}); open('made', 'w').write('x'); os.mkdir('directory')"
        python = ["/usr/bin/python3", "-c", work]
        subprocess.run(python, user=SHIFT + 7, group=SHIFT + 8, pass_fds=[tree], check=True)
    for name in ("made", "directory"):
        assert ((mnt / name).stat().st_uid, (mnt / name).stat().st_gid) == (7, 8)


@pytest.fixture(scope="module")
def hidden(sides, tmp_path_factory):
    """Two mounts. One has its own PID namespace, in which our process ID appears as 0."""
    other, where = sides.mount("hidden"), tmp_path_factory.mktemp("hidden")
    command = ["unshare", "--pid", "--fork", "--kill-child", sys.executable, "-m", "dfs.cli.main"]
    command += ["mount", "--foreground", "hidden", where]
    with subprocess.Popen(command, env=sides.cluster.env) as process:
        try:
            wait_until(lambda: mounts_at(str(where)), 60, "the mount")
            yield where, other
        finally:
            subprocess.run(["umount", where], check=False)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(60)
            process.kill()


@pytest.mark.full
def test_callers_without_a_process_id_get_close_to_open_consistency(hidden, tmp_path):
    where, other = hidden
    for turn in range(1, 40):
        content = b"%d\n" % turn * (1000 * (turn % 7 + 1))
        if turn % 2:
            (other / "new").write_bytes(content)
            (other / "new").rename(other / "file")
        else:
            (other / "file").write_bytes(content)
        with (where / "file").open("rb") as source, (tmp_path / "copy").open("wb") as copy:
            os.sendfile(copy.fileno(), source.fileno(), 0, 1 << 20)  # ends at the kernel's size
        assert (tmp_path / "copy").read_bytes() == content


@pytest.mark.full
def test_callers_without_a_process_id_never_get_estale(hidden):
    errors = Counter()

    def work(where, own):
        steps = (
            lambda: (where / "log").open("a").close(),
            (where / "log").unlink,
            lambda: (where / own).write_text("x"),
            lambda: (where / own).rename(where / "conf"),
            (where / "conf").read_text,
        )
        for step in steps * 25:
            try:
                step()
            except OSError as e:
                errors[e.strerror] += not isinstance(e, FileNotFoundError)

    threads = [threading.Thread(target=work, args=(hidden[n // 4], f"own{n}")) for n in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not +errors

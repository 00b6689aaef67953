"""The file commands agree with their coreutils namesakes on a mount."""

import json
import os
import subprocess
import sys
from itertools import count

import pytest

from dfs.client.posix import acl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]

# user::rw-, user:7:rwx, group::r--, mask::rwx, other::r--
SHARED_ACL = bytes.fromhex(
    "02000000 01000600ffffffff 0200070007000000 04000400ffffffff 10000700ffffffff 20000400ffffffff"
)
_numbers = count()


def sh(script, cwd):
    return subprocess.check_output(["sh", "-ec", script], cwd=cwd, text=True)


@pytest.fixture(scope="module")
def mounted(shared_cluster, tmp_path_factory):
    shared_cluster.dfs("volume", "create", "habits", "--quota-bytes=16M", "--quota-files=1000")
    point = shared_cluster.mount("habits", tmp_path_factory.mktemp("habits"), "--acls")
    yield point
    shared_cluster.umount(point)


@pytest.fixture
def here(mounted):
    directory = mounted / f"d{next(_numbers)}"
    directory.mkdir()
    return directory


@pytest.fixture
def dfs(shared_cluster, here):
    """Run a command line. In it and in its output, `./` stands for the test's directory."""
    prefix = f"habits:/{here.name}/"

    def run(line, status=0):
        done = shared_cluster.dfs(*line.replace("./", prefix).split(), check=False)
        assert done.returncode == status, done.stderr
        return done.stdout.replace(prefix, "./")

    return run


@pytest.mark.kernel_transport("pyfuse3 does not pass the directory to statfs")
def test_df_and_the_volume_list_count_a_sparse_file_as_the_mount_does(dfs, here):
    sh("mkdir q; head -c 1M /dev/urandom >q/sparse; truncate -s 6G q/sparse; sync q/sparse", here)
    dfs("quota set ./q --bytes 3M")

    def figures(table):
        return [line.split()[1:5] for line in table.splitlines()]

    for command in "df ./ ./q ./q/sparse", "df -i ./":
        wait_until(lambda line=command: figures(dfs(line)) == figures(sh(line, here)), 60)
    (row,) = json.loads(dfs("df --json habits no-such-volume", status=1))
    assert row["used_bytes"] >> 20 == 1
    (row,) = (row for row in json.loads(dfs("volume list --json")) if row["name"] == "habits")
    assert (row["bytes"] >> 30, row["held_bytes"] >> 20) == (6, 1)
    (line,) = (line for line in dfs("volume list").splitlines() if line.startswith("habits "))
    assert "GiB" not in line


def test_chmod_and_chown_treat_links_acls_and_set_id_bits_as_coreutils_do(dfs, here):
    tree = """mkdir -p t/dir; touch out other t/acl t/suid t/lock; ln -s ../out t/link; ln -s other a
        ln -s t b; chmod 2775 t/dir; chmod 6755 t/suid; chmod 2644 t/lock"""
    for side in "ours", "gnu":
        (here / side).mkdir()
        sh(tree, here / side)
        os.setxattr(here / side / "t/acl", acl.ACCESS, SHARED_ACL)
    for command in (
        "chown -R 5:6 ./t ./b",
        "chown -h :8 ./a",
        "chown daemon: ./a",
        "chmod -R g=rX,o= ./b",
        "chmod 710 ./t/d*",
        "chmod -r ./a",
    ):
        sh(command, here / "gnu")
        dfs(command.replace("./", "./ours/"))
    state = "find . -printf '%p %m %U %G\n' | sort"
    wait_until(lambda: sh(state, here / "ours") == sh(state, here / "gnu"), 60)
    ours, gnu = (os.getxattr(here / side / "t/acl", acl.ACCESS) for side in ("ours", "gnu"))
    assert ours == gnu != SHARED_ACL


def test_listings_and_tails_equal_those_of_coreutils(dfs, here):
    sh("mkdir d e; seq 50000 >d/a; printf 'x\ny' >d/b", here)
    sh("touch -d '-2 days' d/c d/a d; touch -d '-40 days' d/b", here)
    for command in (
        "ls -atr ./d",
        "ls ./d ./d/a ./e",
        "tail ./d/*",
        "tail -20000 ./d/a",
        "tail -qn +49999 ./d/a ./d/b",
        "tail -c 1K ./d/a",
    ):
        assert dfs(command) == sh(f"LC_ALL=C {command}", here), command
    assert dfs("ls ./missing ./e", status=1) == "./e:\n"
    assert dfs("tail -q ./missing ./e ./d/b", status=1) == "x\ny"
    assert dfs("find ./ --older 30d") == "./d/b\n"
    assert len(dfs("du -sh ./d ./e").splitlines()) == 2


def test_tail_follows_a_file_until_its_reader_is_gone(shared_cluster, here):
    sh("echo first >log", here)
    words = "-m", "dfs.cli.main", "tail", "-f", "-s", "0.1", f"habits:/{here.name}/log"
    with subprocess.Popen(
        [sys.executable, *words], env=shared_cluster.env, stdout=subprocess.PIPE
    ) as tail:
        try:
            assert tail.stdout.readline() == b"first\n"
            with open(here / "log", "ab", buffering=0) as log:
                log.write(b"still open\n")
                assert tail.stdout.readline() == b"still open\n"
            os.rename(here / "log", here / "old")
            sh("echo short >old", here)
            assert tail.stdout.readline() == b"short\n"
            tail.stdout.close()
            assert tail.wait(60) == 141
        finally:
            tail.kill()

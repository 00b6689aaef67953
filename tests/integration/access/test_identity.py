"""A cluster on loopback refuses the other users of the machine."""

import shutil
import tempfile
from pathlib import Path

import pytest

from tests.support.hosts import otheruser

OTHER_UID = 12345


@pytest.fixture(scope="module")
def run_as_user(shared_cluster):
    """Run `dfs` as another user who knows the addresses and the ID from the cluster file."""
    shared_cluster.dfs("volume", "create", "payroll")
    shared_cluster.dfs("put", "-", "payroll:/secret", input="words")
    with tempfile.TemporaryDirectory() as directory:  # only root can enter pytest's directories
        file = Path(directory, "cluster.json")
        shutil.copy(shared_cluster.dir / "cluster.json", file)
        file.chmod(0o644)
        Path(directory).chmod(0o755)
        yield lambda *args, uid=OTHER_UID, **options: otheruser.run(
            uid, "dfs", "--cluster", file, *args, **options
        )


@pytest.mark.full
@pytest.mark.parametrize(
    "command",
    [
        ("get", "payroll:/secret", "-"),
        ("put", "-", "payroll:/secret"),
        ("kv", "put", "colour", "red"),
        ("volume", "delete", "--yes", "payroll"),
        ("cluster", "status"),
    ],
)
def test_another_user_is_refused_with_a_one_line_error(shared_cluster, run_as_user, command):
    done = run_as_user(*command, input="")
    assert done.returncode == 1
    assert f"not the user with uid {OTHER_UID}" in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert not done.stdout


@pytest.mark.full
def test_root_is_not_refused(shared_cluster, run_as_user):
    assert shared_cluster.dfs("get", "payroll:/secret", "-").stdout == "words"
    done = run_as_user("get", "payroll:/secret", "-", uid=0)
    assert (done.returncode, done.stdout) == (0, "words"), done.stderr

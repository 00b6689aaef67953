"""What other users of the machine get from a cluster on loopback: nothing."""

import shutil
import tempfile
from pathlib import Path

import pytest

from tests.support.hosts import otheruser

STRANGER = 12345


@pytest.fixture(scope="module")
def someone(shared_cluster):
    """`dfs` as another user, who has the cluster file and so knows addresses and id."""
    shared_cluster.dfs("volume", "create", "payroll")
    shared_cluster.dfs("put", "-", "payroll:/secret", input="words")
    with tempfile.TemporaryDirectory() as directory:  # pytest's are for root alone
        file = Path(directory, "cluster.json")
        shutil.copy(shared_cluster.dir / "cluster.json", file)
        file.chmod(0o644)
        Path(directory).chmod(0o755)
        yield lambda *args, uid=STRANGER, **options: otheruser.run(
            uid, "dfs", "--cluster", file, *args, **options
        )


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
def test_strangers_are_refused_in_words(shared_cluster, someone, command):
    done = someone(*command, input="")
    assert done.returncode == 1
    assert f"not the user with uid {STRANGER}" in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert not done.stdout


def test_root_notices_nothing(shared_cluster, someone):
    assert shared_cluster.dfs("get", "payroll:/secret", "-").stdout == "words"
    done = someone("get", "payroll:/secret", "-", uid=0)
    assert (done.returncode, done.stdout) == (0, "words"), done.stderr

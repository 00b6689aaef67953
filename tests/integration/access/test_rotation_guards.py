"""A rotation without options cuts off no client that is connected with the old credential."""

import shutil

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.mount]


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("rotation"), nodes=1).init()
    try:
        cluster.up().dfs("volume", "create", "v")
        yield cluster
    finally:
        cluster.down()


def test_a_user_with_a_mount_is_rotated_only_by_force(single, tmp_path):
    old, new = tmp_path / "old.dfs", tmp_path / "new.dfs"
    single.dfs("user", "add", "ann", "--grant", "v:rw", "-o", old)
    where = single.mount("v", tmp_path / "m", "--cluster", old)
    try:
        message = single.refused("user", "rotate", "ann", "-o", new)
        assert all(part in message for part in ("would cut off", "--keep-old", "--force"))
        assert not new.exists()
        (where / "note").write_text("still connected")
    finally:
        single.umount(where)
    assert single.dfs("--cluster", old, "cat", "v:/note").stdout == "still connected"
    single.dfs("user", "rotate", "ann", "-o", new)
    single.dfs("--cluster", new, "ls", "v:/")


def test_the_operator_credential_outlasts_a_rotation_while_a_copy_is_used(single, tmp_path):
    rotate = "cluster", "credential", "rotate"
    used, other = tmp_path / "used.dfs", tmp_path / "other.dfs"
    single.dfs(*rotate, "--output", used)
    shutil.copy(used, other)
    where = single.mount("v", tmp_path / "m", "--cluster", used)
    try:
        assert "the rotation would cut off" in single.refused(*rotate)
        # This command connects like the mount, which might therefore use the replaced file.
        refused = single.dfs("--cluster", other, *rotate, check=False)
        assert refused.returncode == 1
        assert "the old one stays valid" in refused.stderr
        single.dfs("--cluster", used, "ls", "v:/")
        single.dfs("--cluster", used, *rotate, "--force")
        wait_until(lambda: single.dfs("--cluster", other, "ls", "v:/", check=False).returncode)
    finally:
        single.umount(where)

"""Access keys on the daemons of the first release that has users, which knows nothing of them."""

import copy

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.s3gateway import GatewayProcess, add_user, refused
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


def test_a_released_cluster_stores_and_revokes_keys(tmp_path, released_with_survive):
    new = LocalCluster(tmp_path, nodes=1)
    old = copy.copy(new)
    old.env = new.env | {"PYTHONPATH": str(released_with_survive), "PYTHONSAFEPATH": "1"}
    try:
        old.init().up()
        assert "No such command" in old.dfs("user", "key", check=False).stderr
        old.dfs("volume", "create", "photos")
        key = add_user(new, "alice", "--grant", "photos:ro")
        old.dfs("user", "grant", "alice", "photos:rw")
        assert old.dfs("user", "list").stdout == "alice  photos:rw\n"
        as_alice = "--cluster", new.dir / "alice.dfs"
        assert (
            "it is for operators" in new.dfs(*as_alice, "user", "key", "list", check=False).stderr
        )
        with GatewayProcess(new) as gateway:
            s3 = gateway.client(key)
            s3.put_object(Bucket="photos", Key="a", Body=b"hello")
            assert old.dfs("cat", "photos:/a").stdout == "hello"
            old.dfs("user", "rotate", "alice", "-o", tmp_path / "alice.dfs")
            with refused(403, "InvalidAccessKeyId"):
                wait_until(lambda: not s3.list_buckets(), what="the revocation")
    finally:
        old.destroy()

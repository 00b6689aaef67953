"""The commands for cluster policies when things go wrong. The manual has the ordinary path."""

import shutil

import pytest
import yaml

from dfs.client.registry import create_volume

pytestmark = pytest.mark.slow


def test_a_cluster_is_restored_around_a_broken_volume_folder(seoul, busan, tmp_path):
    claim = {"csi": {"name": "pvc-1", "claim": "shop/data"}}
    seoul.ask(lambda cluster: create_volume(cluster, "pvc-1", claim))
    seoul.write("pvc-1", {"file": b"data"})
    for name in ("broken", "deleted"):
        seoul.dfs("volume", "create", name)
    assert "needs --to" in seoul.refused("backup", "add", "--all")
    added = seoul.dfs("backup", "add", "--all", "--keep", 1, "--to", tmp_path)
    assert "leave out S3 access keys" in added.stderr
    seoul.dfs("backup", "run")
    seoul.dfs("volume", "delete", "--yes", "deleted")
    (folder,) = tmp_path.glob("cluster/volumes/broken.*")
    shutil.rmtree(folder)
    folder.touch()  # The runner would rebuild a folder or a catalog that is only missing.
    assert "1 of 2 volumes could not" in seoul.refused("backup", "run", "--now")
    assert any(tmp_path.glob("cluster/volumes/deleted.*")), "a damaged backup expires no other"
    assert "broken:" in seoul.dfs("health", check=False).stdout
    folder.unlink()
    assert "cannot be restored" in seoul.refused("backup", "check", "cluster")

    restore = "backup", "restore", "cluster", "--from", tmp_path
    assert busan.dfs(*restore, "copy", check=False).returncode == 2
    partial = busan.dfs(*restore, "--all", check=False)
    assert partial.returncode == 1
    assert "volume broken: a backup is missing" in partial.stderr
    assert (tmp_path / busan.json(*restore, "copy", "--volume", "pvc-1")["folder"]).is_dir()
    assert busan.read("pvc-1") == busan.read("copy") == {"file": b"data"}
    manifest = yaml.safe_load(busan.dfs("backup", "claims").stdout)
    assert manifest["spec"]["claimRef"] == {"namespace": "shop", "name": "data"}

    seoul.dfs("backup", "run")
    assert not any(tmp_path.glob("cluster/volumes/deleted.*"))
    (listed,) = busan.json("backup", "list", "--from", tmp_path)
    assert (listed["kind"], listed["problem"]) == ("cluster", "")
    assert busan.json(*restore, "--all")["volumes"] == ["broken", "pvc-1"]


def test_one_keyspace_is_restored_into_the_cluster_that_made_the_backup(seoul, tmp_path):
    seoul.dfs("kv", "create", "stock/", "--type", "counter")
    seoul.dfs("kv", "increment", "stock/apples", "--by", 5)
    seoul.dfs("backup", "add", "--all", "--name", "keys", "--to", tmp_path)
    seoul.dfs("backup", "run", "keys")
    restore = "backup", "restore", "keys", "--keyspace", "stock/"
    assert "never overwritten" in seoul.refused(*restore)
    assert seoul.dfs(*restore, "--all", check=False).returncode == 2
    assert seoul.json(*restore, "old-stock/")["written"] == 1
    seoul.dfs("kv", "drop", "stock/", "--yes")
    assert "restored keyspace stock/" in seoul.dfs(*restore).stdout
    assert seoul.dfs("kv", "get", "stock/apples").stdout.strip() == "5"

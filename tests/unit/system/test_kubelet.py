"""A daemon knows whether its disk is one on which kubelet evicts pods."""

import shutil

from dfs.system.kubelet import watches_disk


def test_only_the_file_system_of_a_pods_root_is_watched(monkeypatch, tmp_path):
    root = shutil.disk_usage("/").total
    monkeypatch.setattr("dfs.system.kubelet._SEEN_ON_A_NODE", [str(tmp_path / "no-kubelet")])
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert not watches_disk(root)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    assert watches_disk(root)
    assert not watches_disk(root + 1)

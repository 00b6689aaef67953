"""The client of the Kubernetes API, against a server on loopback."""

import pytest

from dfs.errors import ConfigError, Unreachable
from dfs.kubernetes.api import PAGE, ApiServerClient, WriteConflict
from tests.support.services.kubernetes_api import MemoryApi, serving


def test_writes_are_conditional_and_lists_are_complete(tmp_path):
    api = MemoryApi()
    for i in range(4 * PAGE + 2):
        api.create("/things", {"metadata": {"name": str(i), "labels": {"a/odd": str(i % 2)}}})
    with serving(api, tmp_path) as port:
        client = ApiServerClient("127.0.0.1", port, tmp_path)
        assert len(list(client.items("/things", "a/odd=1"))) == 2 * PAGE + 1
        assert client.get("/things/new") is None
        client.create("/things", {"metadata": {"name": "new"}})
        seen = client.get("/things/new")
        client.patch("/things/new", seen, {"value": 1})
        with pytest.raises(WriteConflict):
            client.patch("/things/new", seen, {"value": 2})
        with pytest.raises(WriteConflict):
            client.create("/things", seen)
        assert client.get("/things/new")["value"] == 1


def test_a_deletion_spares_the_successor_of_a_pod(tmp_path):
    api, pods = MemoryApi(), "/api/v1/namespaces/shop/pods"
    for name in "ab":
        api.create(pods, {"metadata": {"name": name}, "spec": {"nodeName": f"node-{name}"}})
    with serving(api, tmp_path) as port:
        client = ApiServerClient("127.0.0.1", port, tmp_path)
        (found,) = client.items("/api/v1/pods", field="spec.nodeName=node-a")
        client.delete(f"{pods}/a", "its predecessor", force=True)
        assert client.get(f"{pods}/a") == found
        client.delete(f"{pods}/a", found["metadata"]["uid"], force=False)
        assert "deletionTimestamp" in client.get(f"{pods}/a")["metadata"]
        for _ in range(2):
            client.delete(f"{pods}/a", found["metadata"]["uid"], force=True)
        assert client.get(f"{pods}/a") is None


def test_a_failure_is_not_mistaken_for_a_missing_object(tmp_path):
    (other := tmp_path / "other").mkdir()
    with serving(MemoryApi(), tmp_path) as port, serving(MemoryApi(), other):
        with pytest.raises(Unreachable, match="CERTIFICATE_VERIFY_FAILED"):
            ApiServerClient("127.0.0.1", port, other).get("/things/a")
        client = ApiServerClient("127.0.0.1", port, tmp_path)
        (tmp_path / "token").write_text("expired")
        with pytest.raises(ConfigError, match="GET /things/a with status 401: Unauthorized"):
            client.get("/things/a")


def test_outside_a_pod_there_is_no_default_server(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(ConfigError, match="runs in a pod"):
        ApiServerClient.in_pod()

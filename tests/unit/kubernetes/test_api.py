"""The client of the Kubernetes API, against a server on loopback."""

import time

import pytest

from dfs.errors import Busy, ConfigError, Unreachable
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


def test_a_watch_has_the_changes_after_its_version(tmp_path):
    api = MemoryApi()
    api.create("/things", {"metadata": {"name": "old"}})
    with serving(api, tmp_path) as port:
        client = ApiServerClient("127.0.0.1", port, tmp_path)
        version = client.version("/things")
        assert [*client.watch("/things", version, 1)] == []
        api.patch("/things/old", api.get("/things/old"), {"value": 1})
        api.create("/things", {"metadata": {"name": "new"}})
        assert [e["type"] for e in client.watch("/things", version, 1)] == ["MODIFIED", "ADDED"]
        (tmp_path / "token").write_text("expired")
        with pytest.raises(ConfigError, match="WATCH /things with status 401"):
            next(client.watch("/things", version, 1))


def test_no_request_is_sent_before_the_time_that_an_overloaded_server_names(tmp_path):
    api = MemoryApi()
    with serving(api, tmp_path) as port:
        client = ApiServerClient("127.0.0.1", port, tmp_path)
        api.retry_after = ["1"]
        began = time.monotonic()
        assert client.get("/things/a") is None
        assert time.monotonic() - began >= 1
        api.retry_after = ["200"]
        for _ in range(2):  # The server would answer the second request.
            with pytest.raises(Busy, match="overloaded"):
                client.get("/things/a")


def test_outside_a_pod_there_is_no_default_server(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(ConfigError, match="runs in a pod"):
        ApiServerClient.in_pod()

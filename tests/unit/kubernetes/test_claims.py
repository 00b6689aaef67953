"""What the driver reads of claims and their PersistentVolumes."""

import pytest

from dfs.base.clock import SystemClock
from dfs.kubernetes.api import collection
from dfs.kubernetes.claims import ApiClaims
from dfs.kubernetes.daemons import VOLUMES
from tests.support.services.kubernetes_api import MemoryApi

pytestmark = [pytest.mark.full, pytest.mark.realtime]

CLAIMS = collection("shop", "persistentvolumeclaims")


async def test_a_claim_has_its_uid_time_and_annotations():
    api = MemoryApi()
    metadata = {"name": "data", "creationTimestamp": "1970-01-01T00:01:00Z"}
    api.create(CLAIMS, {"metadata": metadata | {"annotations": {"a": "b"}}})
    claims = ApiClaims(api, SystemClock())
    assert await claims.read("shop/data") == ("1", 61 * 10**9 - 1, {"a": "b"})
    assert await claims.read("bank/data") is None


async def test_only_the_volumes_of_the_driver_are_bindings():
    api = MemoryApi()
    for name, driver, phase in (
        ("bound", "csi.dfs", "Bound"),
        ("released", "csi.dfs", "Released"),
        ("foreign", "csi.other", "Bound"),
    ):
        spec = {
            "csi": {"driver": driver, "volumeHandle": name},
            "claimRef": {"namespace": "shop", "name": "data"},
        }
        api.create(VOLUMES, {"metadata": {"name": name}, "spec": spec, "status": {"phase": phase}})
    assert await ApiClaims(api, SystemClock()).bindings() == [
        ("bound", "shop/data", 0, True),
        ("released", "shop/data", 0, False),
    ]


async def test_repeated_calls_leave_each_event_once():
    api = MemoryApi()
    api.create(CLAIMS, {"metadata": {"name": "data"}})
    for message in ("10 %", "10 %", "20 %"):
        await ApiClaims(api, SystemClock()).notify("shop/data", "R", message, is_warning=False)
    events = api.items(collection("shop", "events"))
    assert [(e["type"], e["message"]) for e in events] == [("Normal", "10 %"), ("Normal", "20 %")]

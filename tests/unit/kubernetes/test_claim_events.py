"""The event for a claim that is larger than the cluster."""

from unittest.mock import Mock

import kubernetes_validate
import pytest

from dfs.base.clock import SystemClock
from dfs.errors import Unreachable
from dfs.kubernetes.api import collection
from dfs.kubernetes.claim_events import warn_oversized
from tests.support.services.kubernetes_api import MemoryApi

pytestmark = [pytest.mark.full, pytest.mark.realtime]


async def test_the_event_refers_to_the_claim_if_that_exists():
    api = MemoryApi()
    claims = collection("shop", "persistentvolumeclaims")
    api.create(claims, {"metadata": {"name": "data"}})
    for claim in ("shop/data", "shop/gone"):
        await warn_oversized(api, SystemClock(), claim, "too large")
    (event,) = api.items(collection("shop", "events"))
    assert (event["type"], event["message"]) == ("Warning", "too large")
    assert event["involvedObject"]["uid"] == api.get(f"{claims}/data")["metadata"]["uid"]
    kubernetes_validate.validate(event | {"apiVersion": "v1", "kind": "Event"}, "1.33", strict=True)


async def test_an_unreachable_api_server_does_not_fail_the_claim(caplog):
    api = Mock(get=Mock(side_effect=Unreachable("refused")))
    await warn_oversized(api, SystemClock(), "shop/data", "too large")
    assert "is not recorded" in caplog.text

"""The event for a claim that is larger than the cluster. CSI has no reply that only warns."""

import logging
from datetime import UTC, datetime
from functools import partial

import trio

from dfs.base.clock import Clock
from dfs.errors import DfsError
from dfs.kubernetes.api import KubernetesApi, WriteConflict, collection
from dfs.kubernetes.classes import DRIVER
from dfs.kubernetes.resources import EventResource

log = logging.getLogger(__name__)

REASON = "ClaimExceedsCluster"
TIMEOUT = 5.0  # seconds for which the event may delay the claim


async def warn_oversized(api: KubernetesApi, clock: Clock, claim: str, message: str) -> None:
    """Leave a warning on the claim NAMESPACE/NAME. A failure is only logged."""
    record = partial(_record, api, claim, message, clock.time_ns())
    try:
        with trio.fail_after(TIMEOUT):
            await trio.to_thread.run_sync(record, abandon_on_cancel=True)
    except (DfsError, WriteConflict, trio.TooSlowError) as e:
        log.warning("the event for claim %s is not recorded: %r", claim, e)


def _record(api: KubernetesApi, claim: str, message: str, now: int) -> None:
    namespace, _, name = claim.partition("/")
    found = api.get(collection(namespace, "persistentvolumeclaims").member(name))
    if found is None:
        return
    stamp = datetime.fromtimestamp(now // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    event = EventResource(
        metadata={"name": f"dfs-claim.{now:x}", "namespace": namespace},
        involvedObject={
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": namespace,
            "name": name,
            "uid": found["metadata"]["uid"],  # `kubectl describe` selects the events by it.
        },
        type="Warning",
        reason=REASON,
        message=message,
        source={"component": DRIVER},
        firstTimestamp=stamp,
        lastTimestamp=stamp,
        count=1,
    )
    api.create(collection(namespace, "events"), event)

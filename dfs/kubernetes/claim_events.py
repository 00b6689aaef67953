"""Leaves events on claims. CSI has no reply that only warns, or that reports progress."""

import logging
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import trio

from dfs.base.clock import Clock
from dfs.base.hashing import digest
from dfs.errors import DfsError
from dfs.kubernetes.api import KubernetesApi, WriteConflict, collection
from dfs.kubernetes.classes import DRIVER
from dfs.kubernetes.resources import EventResource

log = logging.getLogger(__name__)

REASON = "ClaimExceedsCluster"
TIMEOUT = 5.0  # seconds for which the event may delay the claim


async def warn_oversized(api: KubernetesApi, clock: Clock, claim: str, message: str) -> None:
    """Leave a warning on the claim NAMESPACE/NAME. A failure is only logged."""
    await record_event(api, clock, claim, REASON, message, is_warning=True)


async def record_event(
    api: KubernetesApi, clock: Clock, claim: str, reason: str, message: str, *, is_warning: bool
) -> None:
    """Leave an event on a claim, unless it has this one already. A failure is only logged."""
    kind = "Warning" if is_warning else "Normal"
    record = partial(_record, api, claim, kind, reason, message, clock.time_ns())
    try:
        with trio.fail_after(TIMEOUT), suppress(WriteConflict):
            await trio.to_thread.run_sync(record, abandon_on_cancel=True)
    except (DfsError, trio.TooSlowError) as e:
        log.warning("the event for claim %s is not recorded: %r", claim, e)


def _record(api: KubernetesApi, claim: str, kind: str, reason: str, message: str, now: int) -> None:
    namespace, _, name = claim.partition("/")
    found = api.get(collection(namespace, "persistentvolumeclaims").member(name))
    if found is None:
        return
    stamp = datetime.fromtimestamp(now // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    uid = found["metadata"]["uid"]
    tag = digest(f"{uid} {reason} {message}".encode()).hex()[:32]
    event = EventResource(
        metadata={"name": f"dfs-claim.{tag}", "namespace": namespace},
        involvedObject={
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": namespace,
            "name": name,
            "uid": uid,  # `kubectl describe` selects the events by it.
        },
        type=kind,
        reason=reason,
        message=message,
        source={"component": DRIVER},
        firstTimestamp=stamp,
        lastTimestamp=stamp,
        count=1,
    )
    api.create(collection(namespace, "events"), event)

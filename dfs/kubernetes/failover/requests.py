"""The failover controller's requests to Kubernetes."""

import logging
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Protocol

import trio

from dfs.base.clock import Clock
from dfs.base.hashing import digest
from dfs.errors import DfsError
from dfs.kubernetes.api import NODES, PODS, KubernetesApi, WriteConflict, collection
from dfs.kubernetes.failover.node_watch import NodeHealth
from dfs.kubernetes.failover.pods import FailoverPod
from dfs.kubernetes.resources import EventResource
from dfs.kubernetes.workloads import claim_volumes

log = logging.getLogger(__name__)

COMPONENT = "csi.dfs/failover"
WATCH_SECONDS = 5  # A watch that ends in time shows that the API server still works.


class BlockingRunner(Protocol):
    """Runs a function that blocks."""

    async def __call__[T](self, function: Callable[[], T], /) -> T:
        """Return the function's result."""


async def in_thread[T](function: Callable[[], T]) -> T:
    """The `BlockingRunner` outside simulations."""
    return await trio.to_thread.run_sync(function, abandon_on_cancel=True)


class FailoverRequests:
    """Every method but `record` can raise `DfsError`."""

    def __init__(
        self, api: KubernetesApi, clock: Clock, offload: BlockingRunner = in_thread
    ) -> None:
        self._api = api
        self._clock = clock
        self._offload = offload

    async def nodes(self) -> list[NodeHealth]:
        """List all nodes."""
        return await self._offload(lambda: [*map(NodeHealth.parse, self._api.items(NODES))])

    async def nodes_version(self) -> str:
        """Return the version from which to watch the nodes. Unlike a watch, this needs etcd."""
        return await self._offload(lambda: self._api.version(NODES))

    async def watch_nodes(self, known: Mapping[str, NodeHealth], version: str) -> str:
        """Return a later version at which the nodes are as `known`, or "" once they differ."""

        def watch() -> str:
            latest = version
            for event in self._api.watch(NODES, version, WATCH_SECONDS):
                if event.get("type") == "MODIFIED":
                    node = NodeHealth.parse(event["object"])
                    if node != known.get(node.name):
                        return ""
                elif event.get("type") != "BOOKMARK":  # also an ERROR, if `version` is too old
                    return ""
                latest = event["object"]["metadata"]["resourceVersion"]
            return latest

        return await self._offload(watch)

    async def is_current(self, node: NodeHealth) -> bool:
        """Whether a node is still in this state. A watch reads a cache, which can lag."""
        field = f"metadata.name={node.name}"
        found = await self._offload(lambda: [*self._api.items(NODES, field=field)])
        return node in map(NodeHealth.parse, found)

    async def claimed_volumes(self) -> set[str]:
        """Return the names of the dfs volumes that are bound to claims."""
        return set((await self._offload(lambda: claim_volumes(self._api))).values())

    async def pods_on(self, node: NodeHealth) -> list[FailoverPod]:
        """List the pods of a node that have dfs claims and have not ended."""

        def read() -> list[FailoverPod]:
            found = [*self._api.items(PODS, field=f"spec.nodeName={node.name}")]
            claims = claim_volumes(self._api) if found else {}
            pods = (FailoverPod.parse(pod, claims) for pod in found)
            return [pod for pod in pods if pod.volumes and not pod.gone]

        return await self._offload(read)

    async def delete(self, pod: FailoverPod, *, force: bool) -> None:
        """Delete this pod, and no successor of its name.  `force` does not wait for kubelet."""
        path = f"{collection(pod.namespace, 'pods')}/{pod.name}"
        await self._offload(lambda: self._api.delete(path, pod.uid, force=force))

    async def record(self, about: NodeHealth | FailoverPod, reason: str, message: str) -> None:
        """Log a message, and leave it as an event.  A failure must not hold up a failover."""
        log.warning("%s", message)
        event = self._event(about, reason, message)
        path = collection(event["metadata"]["namespace"], "events")
        try:
            await self._offload(lambda: self._api.create(path, event))
        except WriteConflict:
            log.debug("another controller has recorded the event")
        except DfsError as e:
            log.warning("the event %s is not recorded: %s", reason, e)

    def _event(self, about: NodeHealth | FailoverPod, reason: str, message: str) -> EventResource:
        subject = {"apiVersion": "v1", "kind": "Node", "name": about.name, "uid": about.uid}
        if isinstance(about, FailoverPod):
            subject |= {"kind": "Pod", "namespace": about.namespace}
        now = datetime.fromtimestamp(self._clock.time_ns() // 10**9, UTC)
        stamp = now.strftime("%Y-%m-%dT%H:%M:%SZ")
        # Controllers that do the same in the same minute choose the same name.
        key = digest(f"{about.uid} {message} {now:%F %R}".encode())
        return {
            "metadata": {
                "name": f"dfs-failover.{key[:12].hex()}",
                "namespace": subject.get("namespace", "default"),
            },
            "involvedObject": subject,
            "type": "Warning",
            "reason": reason,
            "message": message,
            "source": {"component": COMPONENT},
            "firstTimestamp": stamp,
            "lastTimestamp": stamp,
            "count": 1,
        }

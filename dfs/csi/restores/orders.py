"""The orders that the driver leaves for the backup pod, and that pod's reports.

For the volume NAME, the cluster's KV store has `claim-orders/NAME/order`, which only the driver
writes, and `claim-orders/NAME/report`, which only the backup pod writes. Both have the envelope of
`dfs.admin.backups.documents`. The backup pod deletes them. After each write of an order,
`claim-orders-version` gets a new random value, so that waiting for orders needs no scan.
"""

from dataclasses import dataclass
from typing import NamedTuple

from dfs.admin.backups import documents
from dfs.base.hashing import digest
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.csi.restores.annotations import RestoreAnnotations

PREFIX = b"claim-orders/"
VERSION_KEY = b"claim-orders-version"
ORDER, REPORT = "order", "report"
RESTORING, FAILED, NOT_NEEDED = "restoring", "failed", "not needed"  # the states of a report
# The provisioner forgets a deleted claim when it restarts, and then no call withdraws its order.
LIFETIME = 86400 * 10**9  # ns
RENEWAL = 600 * 10**9  # ns


@dataclass(frozen=True, slots=True)
class RestoreTask:
    """Everything that decides what a new volume gets."""

    volume: str  # its name in dfs
    request: str  # the orchestrator's name, which differs for each claim
    claim: str  # NAMESPACE/NAME
    claim_created: int  # ns
    annotations: RestoreAnnotations
    folder: str = ""  # of the cluster policy that `dfs csi --restore-from` names
    block: str = ""  # the type of block volume that the claim needs
    is_encrypted: bool = False  # whether the claim's class demands encryption
    has_data_source: bool = False
    cluster: str = ""  # the name of the Kubernetes cluster

    @property
    def token(self) -> str:
        """A value that ties reports and staged data to this very task."""
        return digest(documents.encode(ORDER, self)).hex()[:32]


@dataclass(frozen=True, slots=True)
class RestoreOrder:
    """A task, and until when (ns) the driver wants it."""

    task: RestoreTask
    until: int


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """How far the task with this token has come."""

    token: str
    state: str
    text: str = ""  # the progress, or the cause of the failure
    retry_at: int = 0  # ns
    has_backup: bool = False  # whether any attempt has found a backup for the task


class OrderStatus(NamedTuple):
    """An order, and the report about its present task."""

    order: RestoreOrder
    report: RestoreReport | None
    context: bytes  # of the order's key


class OrderTable:
    """The orders of a cluster. It needs operator access, and raises the errors of `KV`."""

    def __init__(self, cluster: Cluster, *, timeout: float) -> None:
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
        self._random = cluster.random

    async def version(self) -> tuple[bytes, ...]:
        """Return a value that changes after each write of an order."""
        return (await self._kv.get(VERSION_KEY)).values

    async def volumes(self) -> list[str]:
        """Return the names of the volumes that have an order."""
        keys = [entry.key.decode().split("/") async for entry in self._kv.scan(PREFIX)]
        return sorted(volume for _, volume, kind in keys if kind == ORDER)

    async def get(self, volume: str) -> OrderStatus | None:
        """Return the order for a volume, if there is one."""
        entry = await self._kv.get(_key(volume, ORDER))
        if entry.value is None:
            return None
        order = _decode(ORDER, RestoreOrder, entry.value, volume)
        value = (await self._kv.get(_key(volume, REPORT))).value
        report = None if value is None else _decode(REPORT, RestoreReport, value, volume)
        is_current = report is not None and report.token == order.task.token
        return OrderStatus(order, report if is_current else None, entry.context)

    async def place(self, task: RestoreTask, now: int) -> RestoreReport | None:
        """Store or renew the order for a task, and return the report about it."""
        status = await self.get(task.volume)
        is_same = status is not None and status.order.task == task
        if status is None or not is_same or status.order.until < now + LIFETIME - RENEWAL:
            await self._put(RestoreOrder(task, now + LIFETIME))
        return status.report if status is not None and is_same else None

    async def order_of(self, volume: str, request: str) -> RestoreOrder | None:
        """Return the order of a request, unless it was withdrawn.

        Every new claim asks this, so it needs no quorum.
        """
        value = (await self._kv.get_or_stale(_key(volume, ORDER))).value
        order = None if value is None else _decode(ORDER, RestoreOrder, value, volume)
        return order if order and order.until and order.task.request == request else None

    async def withdraw(self, volume: str, request: str) -> None:
        """End the order of a request, if it has one."""
        if (order := await self.order_of(volume, request)) is not None:
            await self._put(RestoreOrder(order.task, until=0))

    async def _put(self, order: RestoreOrder) -> None:
        await self._replace(_key(order.task.volume, ORDER), documents.encode(ORDER, order))
        await self._replace(VERSION_KEY, self._random.randbytes(8))

    async def report(self, volume: str, report: RestoreReport) -> None:
        """Store the report about a volume's order."""
        await self._replace(_key(volume, REPORT), documents.encode(REPORT, report))

    async def delete(self, status: OrderStatus) -> None:
        """Delete an order and its report. An order that has replaced it stays."""
        volume = status.order.task.volume
        await self._kv.delete(_key(volume, REPORT))
        await self._kv.delete(_key(volume, ORDER), context=status.context)

    async def _replace(self, key: bytes, value: bytes) -> None:
        await self._kv.put(key, value, context=(await self._kv.get(key)).context)


def _key(volume: str, kind: str) -> bytes:
    return PREFIX + f"{volume}/{kind}".encode()


def _decode[T](kind: str, cls: type[T], value: bytes, volume: str) -> T:
    return documents.decode(kind, cls, value, f"the {kind} for the restore of volume {volume}")

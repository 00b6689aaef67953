"""The interfaces through which each part of the KV simulation uses the part that contains it."""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from dfs.cluster.map import ClusterMap
from dfs.metadata.kv.replica import KvReplica
from dfs.testing.kv.fault_profiles import FaultProfile
from dfs.testing.kv.maps import Chain
from dfs.testing.kv.mutants import Classes
from dfs.testing.kv.network import KvSimNetwork, Scheduler
from dfs.testing.kv.oracle import KvOracle
from dfs.testing.kv.store import DictStore


class KvEnvironment(Protocol):
    """The part of `KvSimulation` that nodes use."""

    random: Random
    mutant: str | None
    classes: Classes
    theme: FaultProfile
    chain: Chain
    scheduler: Scheduler
    network: KvSimNetwork
    oracle: KvOracle
    calm: bool
    receipts: bool
    partitions: int
    purged: int
    sync_time: float

    def deliver(self, source: int, target: int, message: Any) -> None: ...
    def leaving(self, request: Any) -> None: ...
    def next_call(self) -> int: ...
    def when_continued(self, number: int, fn: Callable[[], None]) -> None: ...
    def map_of(self, data: bytes) -> ClusterMap: ...
    def crash_at_write(self) -> bool: ...
    def used(self, partition: int) -> bool: ...
    def minted(
        self,
        process: KvProcess,
        write: bytes,
        request: Any,
        reply: Any,
        dots: list[tuple[bytes, int]],
    ) -> None: ...
    def done(self, process: KvProcess, token: Any, result: Any, deadline: float) -> None: ...
    def answer(self, process: KvProcess, token: Any, result: Any) -> None: ...
    def orphaned(self, token: Any) -> None: ...
    def forgot(self, number: int) -> None: ...


class KvHost(Protocol):
    """The part of `KvSimNode` that its process uses."""

    world: KvEnvironment
    number: int
    store: DictStore
    saved_map: ClusterMap
    batches: int
    restored: bool
    pushed: dict[int, dict[int, None]]
    pushed_in: int

    def wall_us(self) -> int: ...
    def end(self) -> None: ...


class KvProcess(Protocol):
    """The part of `KvRequestServer` that its writer and the checks use."""

    world: KvEnvironment
    node: KvHost
    number: int
    alive: bool
    late: bool
    map: ClusterMap
    registers: KvReplica
    asked: dict[bytes, float]
    wrote: dict[bytes, None]

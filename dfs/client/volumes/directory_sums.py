"""Asks the metadata nodes for the sums below directories; see `metadata/sums/README.md`."""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.client.connect import Cluster
from dfs.cluster.map import METADATA
from dfs.errors import Busy, DfsError, Forbidden, NoQuorum, UnknownMethod, VolumeDeleted
from dfs.rpc import calls
from dfs.volume.dead_space import DataSpace
from dfs.volume.directory_quotas import MAX_SUMS_WAIT
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import node_rpc, sums_rpc
from dfs.wire.volume_fields import ReplicaRequest

PING_TIMEOUT = 1.0  # seconds
TIMEOUT = 3.0  # seconds for a reply, beyond the node's wait


class DirectoryTotals(NamedTuple):
    """What is below a directory. `files` are all inodes but directories."""

    bytes: int = 0
    files: int = 0
    directories: int = 0

    @property
    def inodes(self) -> int:
        """What the file limit of a quota counts."""
        return self.files + self.directories


class SumsAnswer(NamedTuple):
    """The reply to `sums.get`."""

    is_current: bool  # the sums are as recent as was requested
    seq: int  # of the last journal entry that they contain
    age: float  # seconds; without sums, for how long the node has been counting
    problem: str  # why the last update failed
    sums: dict[int, DirectoryTotals] | None  # None until the volume has been counted once
    # COMPAT(0.4): its nodes send neither of these.
    held: dict[int, int] | None = None  # bytes by directory; see `dfs.volume.held`
    space: DataSpace | None = None

    def held_in(self, ino: int) -> int:
        """The bytes that count towards a directory's quota. There must be `sums`."""
        return (self.sums or {})[ino].bytes if self.held is None else self.held[ino]


class SumsReader:
    """Asks the replicas of one volume in the order of the map, so that one of them has a table."""

    def __init__(self, cluster: Cluster, volume: bytes, *, fails_over: bool = True) -> None:
        """Without `fails_over`, only the first replica is asked, so no other starts to count."""
        self._fails_over = fails_over
        self._cluster = cluster
        self._volume = volume
        self._failed: dict[int, float] = {}  # node -> until when it is asked last

    async def read(self, inos: Sequence[int], *, max_age: float, wait: float) -> SumsAnswer:
        """Return the sums of up to `MAX_SUMS`. An unknown directory is empty.

        The node waits for up to `wait` seconds until its sums are at most `max_age` seconds older
        than the request. Raises `NoQuorum`, `UnknownMethod`, `Forbidden` or `VolumeDeleted`.
        """
        request = sums_rpc.SumsRequest(self._volume, inos=tuple(inos), max_age=max_age, wait=wait)
        reply = await self._call(sums_rpc.GET, request, wait)
        state = reply.is_current, reply.seq, reply.age, reply.problem
        if reply.sums is None:
            return SumsAnswer(*state, None)
        sums = dict(zip(inos, map(DirectoryTotals._make, reply.sums), strict=True))
        if reply.held is None:
            return SumsAnswer(*state, sums)
        held = dict(zip(inos, reply.held, strict=True))
        return SumsAnswer(*state, sums, held, reply.space)

    async def read_wasteful(self) -> tuple[DataSpace, sums_rpc.WastefulReply]:
        """Return the current space, and what is to be cleaned. Raises as `read`."""
        reply = await self._call(sums_rpc.WASTEFUL, ReplicaRequest(self._volume), 2 * MAX_SUMS_WAIT)
        if reply.space is None:
            raise Busy("the metadata node is still counting")
        return reply.space, reply

    async def read_aged(self) -> sums_rpc.AgedReply:
        """Return the windows to defragment. Raises as `read`."""
        return await self._call(sums_rpc.AGED, ReplicaRequest(self._volume), 2 * MAX_SUMS_WAIT)

    async def _call[RequestT: WireTuple, ReplyT: WireTuple](
        self, method: Method[RequestT, ReplyT], request: RequestT, wait: float
    ) -> ReplyT:
        current = self._cluster.get_map()
        now = self._cluster.clock.monotonic
        failures: dict[str, DfsError] = {}
        replicas = current.volume_replicas(self._volume)
        if not self._fails_over:
            replicas = replicas[:1]
        for node in sorted(replicas, key=lambda n: n in self._failed and now() < self._failed[n]):
            is_suspect = node in self._failed and now() >= self._failed[node]
            self._failed[node] = now() + 60  # also if the caller gives up first
            try:
                if is_suspect:  # A node that still hangs must not take all of the time again.
                    address = current.address(METADATA, node)
                    await calls.call(
                        self._cluster.rpc, address, node_rpc.PING, (), timeout=PING_TIMEOUT
                    )
                reply, _ = await calls.call(
                    self._cluster.rpc,
                    current.address(METADATA, node),
                    method,
                    request,
                    timeout=wait + TIMEOUT,
                )
            except Forbidden, VolumeDeleted:
                raise
            except DfsError as e:
                failures[current.name_of(node)] = e
                continue
            self._failed.pop(node, None)
            return reply
        if old := [name for name, e in failures.items() if isinstance(e, UnknownMethod)]:
            raise UnknownMethod(
                f"`{method.name}` needs a newer release: upgrade the nodes {', '.join(old)}"
            )
        reasons = "; ".join(f"{name}: {e}" for name, e in failures.items())
        raise NoQuorum(f"no metadata node returns the sums of directories ({reasons})")

    async def read_counted(
        self, inos: Sequence[int], *, wait: float
    ) -> tuple[dict[int, DirectoryTotals], float]:
        """Like `read`, but wait for the volume's first count. Returns the sums and their age."""
        answer = await self.read_first(inos, wait=wait)
        return answer.sums or {}, answer.age

    async def read_first(self, inos: Sequence[int], *, wait: float) -> SumsAnswer:
        """Like `read_counted`, but return the whole answer."""
        answer = await self.read(inos, max_age=0, wait=wait)
        while answer.sums is None:
            if answer.problem:
                raise NoQuorum(f"the directories cannot be counted: {answer.problem}")
            answer = await self.read(inos, max_age=answer.age + MAX_SUMS_WAIT, wait=MAX_SUMS_WAIT)
        return answer

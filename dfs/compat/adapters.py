"""COMPAT(0.1), COMPAT(0.2), COMPAT(0.3): released names that have no exact successor."""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Unpack

from dfs.client import lifetime
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import ChunkStore
from dfs.client.connect import Cluster
from dfs.client.data.reader import SMALL_READ
from dfs.client.filesystem import FileSystem
from dfs.client.posix import limits
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import DEADLINE, Session
from dfs.client.volumes.keysource import canonical, read_secret
from dfs.cluster.changes import joint_quorum
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import ConfigError, FsError
from dfs.system.scheduling.future import ResultCallback, ResultWaiter
from dfs.volume import entries, extents, items
from dfs.volume.records.session_kinds import WorkerName

UPLOAD_SLOTS = 4  # COMPAT(0.1): it has no effect, because the scheduler admits uploads
YIELDING_SESSION = WorkerName.YIELDING  # COMPAT(0.4)
IsOwn = Callable[[entries.JournalEntry, int], bool]  # COMPAT(0.4): an argument of `JournalFeed`


@contextlib.asynccontextmanager
async def open_filesystem(
    cluster: Cluster,
    volume: bytes,
    chunks: Callable[[Session], ChunkStore],
    *,
    mode: str = "rw",
    name: str = "",
    deadline: float = DEADLINE,
    delegate: bool = True,
    warm: bool = False,
    **options: Unpack[lifetime.StartOptions],
) -> AsyncIterator[FileSystem]:
    """See `dfs.client.lifetime.open_filesystem`.

    Raises `ConfigError` for an encrypted volume: the caller's chunk client has no key and would
    store plain text.
    """
    async with lifetime.open_filesystem(
        cluster,
        volume,
        chunks,
        mode=mode,
        name=name,
        deadline=deadline,
        delegate=delegate,
        warm=warm,
        **options,
    ) as fs:
        if await fs.session.read(lambda txn: txn.get(items.SECRET_KEY)) is not None:
            raise ConfigError(
                f"volume {volume.hex()} is encrypted, which `open_filesystem` does not support:"
                " open it with `dfs.open_volume`, whose result has the file system as `fs`"
            )
        yield fs


class Homes(VolumeRouter):
    """`VolumeRouter` under its former name."""

    def no_quorum(self, deadline: float) -> str:  # type: ignore[override]  # as it was released
        """The message of the error that `VolumeRouter.no_quorum` returns."""
        return str(super().no_quorum(deadline))


class AnswerWaiter(ResultWaiter[object]):
    """A `ResultWaiter` that shows its result."""

    outcome: object = None

    def set(self, outcome: object) -> None:
        """Deliver the outcome. Only the first call counts."""
        super().set(outcome)
        self.outcome = self._value


class AnswerCallback(ResultCallback[object]):
    """`ResultCallback` with the former names of its arguments."""

    def __init__(self, fn: Callable[[object], None]) -> None:
        super().__init__(fn)

    def set(self, outcome: object) -> None:
        """Deliver the outcome. Only the first call counts."""
        super().set(outcome)


def exceeded(what: str, limit: int, used: int) -> FsError:
    """The error for an operation that would exceed a quota."""
    return limits.exceeded(str(limit), str(used), what)


def chunks_missing(
    m: ClusterMap,
    reports: Mapping[int, joint_quorum.ChunkProgress],
    rules: joint_quorum.TransitionRules = joint_quorum.RULES,
) -> list[str]:
    """The reasons why the chunks of a transition have not finished moving."""
    return list(joint_quorum.blockers_of(m, CHUNK, reports, rules).reasons)


def group_of(key: bytes) -> bytes:
    """The group that an item's key belongs to."""
    return key[: items.GROUP_SIZE]


def first_after(losses: Sequence[tuple[bytes, bytes, int]], at: bytes) -> bytes | None:
    """The start of the first lost key range that ends after the key `at`."""
    return min((start for start, end, _ in losses if end > at), default=None)


def find_secret() -> bytes:
    """The user's secret; raises `ConfigError`.  Blocking."""
    return canonical(read_secret())


def truncate_extents(found: Sequence[extents.Extent], size: int) -> list[extents.Extent]:
    """COMPAT(0.4): return the extents as they will be after a truncation to `size`."""
    return [e if e.end <= size else e.part(e.offset, size) for e in found if e.offset < size]


def barely_used(plan: Sequence[extents.Piece]) -> set[bytes]:
    """COMPAT(0.4): return the chunks of which a plan needs at most 128 KiB."""
    used = Counter[bytes]()
    for piece in plan:
        used[piece.chunk_id] += piece.length
    return {chunk_id for chunk_id, length in used.items() if length <= SMALL_READ}


def chunk_client(cluster: Cluster, session: Session) -> ChunkClient:
    """Return a chunk client for a session's volume. It has no encryption key."""
    return ChunkClient(
        cluster.rpc,
        cluster.get_map,
        cluster.clock,
        salt=session.params["salt"],
        compress=session.params.get("compress", True),
        random=cluster.random,
    )

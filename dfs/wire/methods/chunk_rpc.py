"""The methods of a chunkserver."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import many
from dfs.wire.fields import HASH, INT, Bytes, Count, Flag, Hash, Integer
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, OPERATOR, PROGRAM, Method, Permission

ChunkIds = Annotated[tuple[bytes, ...], many("chunk ids", HASH)]


class ChunkPutRequest(NamedTuple):
    chunk_id: Hash
    durable: Flag
    stamp: Integer
    copy: Flag | None = None
    reserve: Integer | None = None


class ChunkPutReply(NamedTuple):
    stored_new: bool
    run: int
    cycle: int = 0  # COMPAT(0.1)


def _put_needs(request: ChunkPutRequest) -> Permission:
    """A user needs a write grant for any volume, and may not set `copy` or `reserve`."""
    return Permission.OPERATOR if request.copy or request.reserve else Permission.WRITE_ANYWHERE


PUT = Method(
    "chunk.put",
    ChunkPutRequest,
    ChunkPutReply,
    senders=ANYBODY,
    needs=_put_needs,
    repeatable=True,
    timed=True,
    payload="the encoded chunk",
    about="Stores a chunk after verifying all of it. With `durable`, the server calls fdatasync"
    " before it replies. `copy` marks a put from another server, which keeps its `stamp`, and which"
    " is ignored if the collector deleted the chunk at or after `stamp`. A client's put gets the"
    " server's own time instead. `cycle` is the GC cycle that a client's put is stamped with"
    " (`dfs/base/gc_epochs.py`), or 0 before the first cycle. The put may use `reserve` per cent of"
    " the reserve of a full disk, and 50 at most. Errors: Corrupt, DiskFull, StaleEpoch.",
)


class ChunkTouchRequest(NamedTuple):
    chunk_ids: ChunkIds
    stamp: Integer
    stamps: Annotated[tuple[int, ...], many("stamps", INT)] | None = None


class ChunkTouchReply(NamedTuple):
    renewed: tuple[bool, ...]
    cycle: int | None = None


def _touch_needs(request: ChunkTouchRequest) -> Permission:
    """A user needs a write grant for any volume, and may not send `stamps`."""
    return Permission.OPERATOR if request.stamps else Permission.WRITE_ANYWHERE


TOUCH = Method(
    "chunk.touch",
    ChunkTouchRequest,
    ChunkTouchReply,
    senders=ANYBODY,
    needs=_touch_needs,
    repeatable=True,
    about="A put without data. True means that the server has the chunk durably and has renewed its"
    " stamp. Servers pass `stamps`, one per chunk, and get no GC cycle in the reply. Without"
    " `stamps` the server uses its own time and ignores `stamp`.",
)


class ChunkSyncReply(NamedTuple):
    run: int


SYNC = Method(
    "chunk.sync",
    NO_FIELDS,
    ChunkSyncReply,
    senders=ANYBODY,
    needs=Permission.WRITE_ANYWHERE,
    repeatable=True,
    timed=True,
    about="Makes all previously acknowledged puts durable. `run` is a random number that changes"
    " when the server restarts. If it differs from the `run` of a put, the client must repeat that"
    " put.",
)

"""The methods of a chunkserver."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import ArgumentType, many
from dfs.wire.fields import HASH, INT, Bytes, Count, Flag, Hash, Integer
from dfs.wire.message_format import ALWAYS_SENT, NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, OPERATOR, PROGRAM, Method, Permission
from dfs.wire.methods.blob_rpc import ArrivedReply, ArrivedRequest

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
    cycle: Annotated[int | None, ALWAYS_SENT] = None  # COMPAT(0.1): None, as it has no GC cycles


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


class ChunkOfferRequest(NamedTuple):
    chunk_id: Hash
    ticket: Count
    takers: Count
    stack: Bytes


class ChunkOfferReply(NamedTuple):
    is_local: bool


OFFER = Method(
    "chunk.offer",
    ChunkOfferRequest,
    ChunkOfferReply,
    senders=ANYBODY,
    needs=Permission.WRITE_ANYWHERE,
    repeatable=True,
    payload="the encoded chunk",
    about="Keeps a chunk in memory for a short time, so that `takers` servers, including this one,"
    " can get it for a `chunk.pull`. The server verifies and stores nothing. `ticket` is a random"
    " number. An offer without takers only tests the server and the link. `is_local` says that the"
    " server has the caller's network `stack` (`dfs/system/network/stack.py`). Servers of release"
    " 0.5 or older reply with UnknownMethod. With the ID of a stripe, the server splits the chunk,"
    " and keeps each fragment for one taker. Errors: Busy, Corrupt.",
)


class ChunkPullRequest(NamedTuple):
    chunk_id: Hash
    ticket: Count
    source: Count
    size: Count
    durable: Flag
    reserve: Count
    priority: Count
    link_timeout: Count


class ChunkPullReply(NamedTuple):
    received: int
    run: int | None = None
    cycle: int | None = None


def _pull_needs(request: ChunkPullRequest) -> Permission:
    """A user needs a write grant for any volume, and may not set `reserve`."""
    return Permission.OPERATOR if request.reserve else Permission.WRITE_ANYWHERE


PULL = Method(
    "chunk.pull",
    ChunkPullRequest,
    ChunkPullReply,
    senders=ANYBODY,
    needs=_pull_needs,
    repeatable=True,
    about="A client's `chunk.put` of the bytes that it has offered to the node with the number"
    " `source`. A reply without `run` acknowledges nothing: the pull is advancing, and the client"
    " repeats the request. `received` counts the bytes that the server has so far. Errors: those of"
    " `chunk.put`, Busy, and NotFound if the source does not supply the bytes. They are at most"
    " `size`, and travel between the servers at `priority`, which is 1, 2 or 3. Unless"
    " `link_timeout` is 0, the pull fails with NotFound once it has waited so many seconds for the"
    " network. Only this field may differ in a repeated request.",
)


class ChunkTakeRequest(NamedTuple):
    chunk_id: Hash
    ticket: Count
    size: Count


TAKE = Method(
    "chunk.take",
    ChunkTakeRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    reply_payload="the encoded chunk",
    about="Returns the bytes of an offer, or the stored chunk if the offer has ended. Errors:"
    " Corrupt, and NotFound, also if there are more than `size` bytes.",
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
    about="A put without data. True in `renewed` means that the server has the chunk durably and"
    " has renewed its stamp. Servers pass `stamps`, one per chunk, and get no GC `cycle` in the"
    " reply. Without `stamps` the server uses its own time and ignores `stamp`.",
)


class ChunkReuseRequest(NamedTuple):
    chunk_ids: ChunkIds
    stamp: Integer


REUSE = Method(
    "chunk.reuse",
    ChunkReuseRequest,
    ChunkTouchReply,
    senders=ANYBODY,
    needs=Permission.WRITE_ANYWHERE,
    repeatable=True,
    about="`chunk.touch` of up to 16 chunks for a client that could send them instead. The server"
    " first verifies its copies, and quarantines the corrupt ones. `chunk.put` does the same with a"
    " copy that it has.",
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


DAMAGED = "damaged"  # a detail of `NotFound`: the server has a copy, but the range is corrupt


class ChunkGetRequest(NamedTuple):
    chunk_id: Hash
    first_block: Count
    blocks: Integer
    offset: Count | None = None
    length: Count | None = None


class ChunkGetReply(NamedTuple):
    plain_length: int
    stamp: int


GET = Method(
    "chunk.get",
    ChunkGetRequest,
    ChunkGetReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    timed=True,
    reply_payload="the header with those stored blocks, or an excerpt",
    about="`blocks` = -1 reads to the end of the chunk. A `length` above 0 asks for the plain bytes"
    " from `offset` instead, which may come as an excerpt (`dfs/chunks/excerpts.py`). Callers send"
    " these two fields only for paged chunks, which no older server has. A quarantined copy serves"
    ' its intact parts. Errors: NotFound (with the detail "damaged" for its other parts), Corrupt,'
    " and InvalidArgument if a client of release 0.5 or older asks for a paged chunk.",
)

LANE = Method(
    "chunk.lane",
    NO_FIELDS,
    NO_FIELDS,
    senders=GET.senders,
    needs=Permission.NOTHING,
    repeatable=True,
    about="After the reply, the connection carries small reads as records"
    " (`dfs/wire/page_records.py`) instead of frames. Metrics count each as a `chunk.get`. Errors:"
    " Busy if the server has no free thread, and UnknownMethod from release 0.6 or older.",
)


def _is_range(value: object) -> bool:
    if type(value) is not tuple or tuple(map(type, value)) != (bytes, int, int):
        return False
    chunk_id, offset, length = value
    return bool(HASH.test(chunk_id) and offset >= 0 and length > 0)


_RANGES = many("(chunk id, offset, length)", ArgumentType("a range of a chunk", test=_is_range))


class ChunkGatherRequest(NamedTuple):
    ranges: Annotated[tuple[tuple[bytes, int, int], ...], _RANGES]


class ChunkGatherReply(NamedTuple):
    sizes: tuple[int, ...]


GATHER = Method(
    "chunk.gather",
    ChunkGatherRequest,
    ChunkGatherReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    timed=True,
    reply_payload="the payloads of `chunk.get` for the ranges, one after another",
    about="Reads ranges of the plain bytes of chunks and data fragments. `sizes` has the bytes of"
    " each range's payload, or 0 if the server cannot read it. The server stops after about 4 MiB"
    " or 50 ms, but answers at least one range, and the client asks again for the rest. Servers of"
    " release 0.5 or older reply with UnknownMethod.",
)


def _is_span(value: object) -> bool:
    if type(value) is not tuple or tuple(map(type, value)) != (int, int):
        return False
    offset, length = value
    return bool(offset >= 0 and length > 0)


_SPANS = many("(offset, length)", ArgumentType("a range of bytes", test=_is_span))


class ChunkDigestRequest(NamedTuple):
    chunk_id: Hash
    ranges: Annotated[tuple[tuple[int, int], ...], _SPANS]


class ChunkDigestReply(NamedTuple):
    digests: tuple[bytes, ...]


DIGEST = Method(
    "chunk.digest",
    ChunkDigestRequest,
    ChunkDigestReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns a digest for each of up to 2,048 ranges of a chunk or data fragment, of 4 MiB in"
    " all. Each range lies within one block or page (`dfs/chunks/fingerprints.py`). Errors:"
    " NotFound, Corrupt, InvalidArgument. Servers of release 0.5 or older reply with"
    " UnknownMethod.",
)


class ChunkQueueRequest(NamedTuple):
    writes: Flag


class ChunkQueueReply(NamedTuple):
    arrived_ago: float
    moved_ago: float


QUEUE = Method(
    "chunk.queue",
    ChunkQueueRequest,
    ChunkQueueReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns how many seconds ago the latest successful get or put that took over a second"
    " arrived and finished. With `writes`, it returns when the oldest running put or sync arrived"
    " and last advanced. Both are infinite without such a request. A waiting client uses this to"
    " tell a long queue from a hung disk. Older daemons reply with UnknownMethod.",
)


class ChunkDoorReply(NamedTuple):
    run: int
    machine: bytes
    socket: str
    token: bytes
    path: str | None = None


DOOR = Method(
    "chunk.door",
    NO_FIELDS,
    ChunkDoorReply,
    senders=PROGRAM,
    needs=Permission.NOTHING,  # Every reader asks, but the reply to a user names no socket.
    repeatable=True,
    about="Describes the socket that passes file descriptors to readers on the same host. `machine`"
    ' identifies the host (`dfs.rpc.descriptors.boot_id`), and is b"" if there is no such socket.'
    " `socket` is its abstract name, and `token` is the value that a reader must present."
    " `path` names a second socket, for readers in other network namespaces.",
)


class ChunkLocateRequest(NamedTuple):
    chunk_ids: ChunkIds


class ChunkLocateReply(NamedTuple):
    run: int
    places: tuple[tuple[int, int, int, int] | None, ...]


LOCATE = Method(
    "chunk.locate",
    ChunkLocateRequest,
    ChunkLocateReply,
    senders=PROGRAM,
    repeatable=True,
    about="Returns the current positions of encoded chunks, for readers that have a descriptor of"
    " the segment. Each of the `places` is (segment, offset, stored_length, plain_length), or None"
    " if the chunk is absent.",
)


class ChunkReportRequest(NamedTuple):
    chunk_id: Hash


class ChunkReportReply(NamedTuple):
    action: str


REPORT = Method(
    "chunk.report",
    ChunkReportRequest,
    ChunkReportReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about='A reader reports a corrupt or missing replica. The `action` is "ok", "quarantined" or'
    ' "absent".',
)


class ChunkSalvageRequest(NamedTuple):
    chunk_id: Hash


class ChunkSalvageReply(NamedTuple):
    stamp: int


SALVAGE = Method(
    "chunk.salvage",
    ChunkSalvageRequest,
    ChunkSalvageReply,
    senders=ANYBODY,
    repeatable=True,
    reply_payload="the stored bytes, unverified",
    about="Returns a copy even if it is quarantined, so that the caller can combine it with other"
    " corrupt copies. Errors: NotFound, Corrupt.",
)


class ChunkAdoptRequest(NamedTuple):
    chunk_id: Hash
    stamp: Integer
    torn: Flag


ADOPT = Method(
    "chunk.adopt",
    ChunkAdoptRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    payload="a corrupt copy",
    about="Makes the intact parts of a chunk that has no good copy durable on one of its assigned"
    " servers. `torn` means that the copy may never have been acknowledged. Errors: Busy (the"
    " server is not assigned), DiskFull, StaleEpoch.",
)


class ChunkListRequest(NamedTuple):
    after_id: Bytes
    limit: Count
    last_partition: Count | None = None


class ChunkListReply(NamedTuple):
    chunks: tuple[tuple[bytes, int, int, int], ...]


LIST = Method(
    "chunk.list",
    ChunkListRequest,
    ChunkListReply,
    senders=ANYBODY,
    repeatable=True,
    about="Each of the `chunks` is (chunk_id, plain_length, stored_length, stamp).",
)


class ChunkSummaryRequest(NamedTuple):
    copies: Count | None = None


class ChunkSummaryReply(NamedTuple):
    partitions: int
    classes: tuple[int, ...] = (0,)  # COMPAT(0.1)


SUMMARY = Method(
    "chunk.summary",
    ChunkSummaryRequest,
    ChunkSummaryReply,
    senders=ANYBODY,
    repeatable=True,
    reply_payload="(count u32, sum of id[:16] mod 2**128) for each partition",
    about="Summarizes the chunks of the redundancy class `copies`; 0 means the cluster's default."
    " `partitions` is 4096, and `classes` lists the classes that occur.",
)


class ChunkSumsRequest(NamedTuple):
    copies: Count


class ChunkSumsReply(NamedTuple):
    classes: tuple[int, ...]


SUMS = Method(
    "chunk.sums",
    ChunkSumsRequest,
    ChunkSumsReply,
    senders=ANYBODY,
    repeatable=True,
    reply_payload="(partition u16, count u32, sum) for each partition that has chunks",
    about="`chunk.summary` without the empty partitions. Servers of release 0.3 or older reply with"
    " UnknownMethod.",
)


class ChunkDeleteRequest(NamedTuple):
    chunk_ids: ChunkIds
    before: Count | None = None


class ChunkDeleteReply(NamedTuple):
    spared: tuple[bytes, ...] = ()  # COMPAT(0.1)


DELETE = Method(
    "chunk.delete",
    ChunkDeleteRequest,
    ChunkDeleteReply,
    senders=OPERATOR | NODE,
    repeatable=True,
    about="Writes tombstones for the collector. Chunks that were put or touched at or after the"
    " stamp `before` stay, and `spared` has their IDs. `before` = 0 deletes all the listed chunks.",
)

ARRIVED = Method(
    "chunk.arrived",
    ArrivedRequest,
    ArrivedReply,
    senders=NODE,
    repeatable=True,
    about="Like `blob.arrived`, for chunks. Each of the `objects` is (chunk_id, stored_length).",
)


class ChunkAccountsRequest(NamedTuple):
    at: Count
    limit: Count
    named: ChunkIds


class ChunkAccountsReply(NamedTuple):
    at: int
    chunks: tuple[tuple[bytes, bool], ...]


ACCOUNTS = Method(
    "chunk.accounts",
    ChunkAccountsRequest,
    ChunkAccountsReply,
    senders=NODE,
    repeatable=True,
    about="Lists, for the collector, the chunks that users have stored and that are not known to be"
    " referenced. `at` is the position to continue from, starting with 0; an unchanged position"
    " marks the end. `named` reports chunks that are referenced. Each of the `chunks` is (chunk_id,"
    " hurry), where `hurry` marks a chunk whose user is close to the limit.",
)


class ChunkFenceRequest(NamedTuple):
    epoch: Count


class ChunkFenceReply(NamedTuple):
    fenced: int
    partitions: tuple[int, ...]


FENCE = Method(
    "chunk.fence",
    ChunkFenceRequest,
    ChunkFenceReply,
    senders=NODE,
    repeatable=True,
    about="The server fetches the map of `epoch`. On return, no write that was validated against a"
    " map older than `fenced` is in progress. The `partitions` are those with a chunk that awaits"
    " repair here and that another server may have.",
)


class ChunkProgressReply(NamedTuple):
    epoch: int
    complete: bytes
    fragments: bytes | None = None
    handed_over: bool | None = None


PROGRESS = Method(
    "chunk.progress",
    NO_FIELDS,
    ChunkProgressReply,
    senders=NODE,
    repeatable=True,
    about="Returns the fields of `dfs.cluster.changes.joint_quorum.ChunkProgress`.",
)

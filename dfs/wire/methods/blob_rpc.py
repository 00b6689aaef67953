"""The methods for the blobs of a metadata node."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import many
from dfs.wire.fields import HASH, Bytes, Count
from dfs.wire.method import ANYBODY, NODE, Method, Permission

Hashes = Annotated[tuple[bytes, ...], many("hashes", HASH)]


class BlobPutRequest(NamedTuple):
    blobs: Annotated[tuple[tuple[bytes, int], ...], many("(hash, length)")]


class BlobPutReply(NamedTuple):
    durable_count: int


PUT = Method(
    "blob.put",
    BlobPutRequest,
    BlobPutReply,
    senders=ANYBODY,
    repeatable=True,
    payload="the concatenated blobs",
    about="Verifies the blobs and syncs them in a group commit. Errors: Corrupt, DiskFull,"
    " StaleEpoch.",
)

HOLD = Method(
    "blob.hold",
    BlobPutRequest,
    BlobPutReply,
    senders=ANYBODY,
    repeatable=True,
    payload="the concatenated blobs",
    about="Like `blob.put`, for a sloppy quorum: the node also stores hints, and later writes the"
    " blobs to their replicas. Errors: Busy, Corrupt, DiskFull, and StaleEpoch for any older map.",
)


class BlobsRequest(NamedTuple):
    hashes: Hashes


class BlobGetReply(NamedTuple):
    lengths: tuple[int, ...]


GET = Method(
    "blob.get",
    BlobsRequest,
    BlobGetReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    reply_payload="the concatenated blobs that were found",
    about="`lengths` has the length of each blob, or -1 if the blob is absent.",
)


class BlobHasReply(NamedTuple):
    present: tuple[bool, ...]


HAS = Method(
    "blob.has",
    BlobsRequest,
    BlobHasReply,
    senders=ANYBODY,
    repeatable=True,
    about="`present` says for each blob whether the node has it durably.",
)


class ArrivedRequest(NamedTuple):
    cursor: Bytes
    round: Count
    limit: Count


class ArrivedReply(NamedTuple):
    cursor: bytes
    objects: tuple[tuple[bytes, int], ...]


ARRIVED = Method(
    "blob.arrived",
    ArrivedRequest,
    ArrivedReply,
    senders=NODE,
    repeatable=True,
    about="Lists, for the collector, the blobs stored after `cursor` and up to GC cycle `round`."
    " Each of the `objects` is (hash, 0), and an empty list marks the end. Passing a cursor"
    ' confirms that everything before it has been processed. With b"" or a cursor from another run'
    " of the node, the list covers all stored blobs.",
)


class BlobDeleteRequest(NamedTuple):
    hashes: Hashes
    before: Count


class BlobDeleteReply(NamedTuple):
    spared: tuple[bytes, ...]


DELETE = Method(
    "blob.delete",
    BlobDeleteRequest,
    BlobDeleteReply,
    senders=NODE,
    repeatable=True,
    about="Deletes blobs that the collector found unreferenced. `spared` has the hashes of those"
    " that stay because they were written again in GC cycle `before` or later.",
)

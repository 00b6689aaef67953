"""The methods for the sums below directories, and for the parts of a volume to rewrite."""

from typing import Annotated, NamedTuple

from dfs.volume.ageing import FilePlace
from dfs.volume.dead_space import DataSpace
from dfs.wire.arguments import many
from dfs.wire.fields import COUNT, Id, Seconds
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, PROGRAM, Method, Permission
from dfs.wire.volume_fields import ReplicaRequest


class SumsRequest(NamedTuple):
    volume: Id
    inos: Annotated[tuple[int, ...], many("inode numbers", COUNT)]
    max_age: Seconds
    wait: Seconds


class SumsReply(NamedTuple):
    is_current: bool
    seq: int
    age: float
    problem: str
    sums: tuple[tuple[int, int, int], ...] | None
    # These are absent without `sums`. COMPAT(0.4): its nodes never send them.
    held: tuple[int, ...] | None = None
    space: DataSpace | None = None


GET = Method(
    "sums.get",
    SumsRequest,
    SumsReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns the [sums below directories](../../metadata/sums/README.md) from this node's"
    " own table; it is not forwarded. The node first waits up to `wait` seconds for sums that are"
    " at most `max_age` seconds older than the request. Each of `sums` is (bytes, files,"
    " directories). None means that the first count of the volume is not complete. Directory 0"
    " stands for the whole volume, with its orphans. `space` is a"
    " `dfs.volume.dead_space.DataSpace`.",
)


class WastefulReply(NamedTuple):
    space: DataSpace | None
    prefixes: tuple[bytes, ...]
    # COMPAT(0.5): its nodes never send these.
    places: tuple[FilePlace, ...] | None = None
    stray: tuple[FilePlace, ...] | None = None


WASTEFUL = Method(
    "sums.wasteful",
    ReplicaRequest,
    WastefulReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Updates the table like `sums.get`, and returns the ID prefixes of the chunks that"
    " should be cleaned. None means that the update has not finished in time. `places` have"
    " the extents of those chunks, and `stray` the inline data that should move into chunks. Each"
    " is a `dfs.volume.ageing.FilePlace`.",
)


class AgedReply(NamedTuple):
    windows: tuple[tuple[int, int], ...]
    some_wait: bool


AGED = Method(
    "sums.aged",
    ReplicaRequest,
    AgedReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns the (inode, window) pairs that should be [defragmented](rewriting.md) now."
    " `some_wait` says that others may become due without further writes.",
)

CLEAN = Method(
    "sums.clean",
    ReplicaRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Makes this node update the table of a volume in the background, and clean or defragment"
    " the volume if that is due.",
)

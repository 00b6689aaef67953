"""The methods for the sums below directories, and for the dead space of a volume."""

from typing import Annotated, NamedTuple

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


WASTEFUL = Method(
    "sums.wasteful",
    ReplicaRequest,
    WastefulReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Updates the table like `sums.get`, and returns the ID prefixes of the chunks that"
    " should be cleaned. None means that the update has not finished in time.",
)

CLEAN = Method(
    "sums.clean",
    ReplicaRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Makes this node update the table of a volume in the background, and free its dead space"
    " if that is due.",
)

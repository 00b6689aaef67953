"""The methods through which metadata nodes replicate journals."""

from typing import Annotated, Literal, NamedTuple, TypedDict

from dfs.errors import DfsError
from dfs.volume.records.entry_types import unpack_genesis
from dfs.wire.arguments import many
from dfs.wire.fields import Bytes, Count, Id, VolumeIds
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, Method

_Ballot = tuple[int, int]
BaseFields = tuple[int, bytes, int, tuple[int, ...], bytes]  # those of a `JournalBase`
# `dfs.metadata.journal.messages` names the kinds and their fields.
PaxosMessage = (
    tuple[Literal[1], _Ballot, int]  # PREPARE
    | tuple[Literal[2], _Ballot, int, tuple[_Ballot, bytes] | None]  # PROMISE
    | tuple[Literal[3], _Ballot, _Ballot]  # NACK
    | tuple[Literal[4], _Ballot, int, bytes, bytes]  # ACCEPT
    | tuple[Literal[5], _Ballot, int]  # ACK
    | tuple[Literal[6], int]  # NEED
    | tuple[Literal[7], BaseFields | None, int, bytes, tuple[bytes, ...], int]  # FILL
    | tuple[Literal[8], int, bytes]  # ANNOUNCE
    | tuple[Literal[9], int]  # LEARNED
    | tuple[Literal[10], _Ballot, int, int, bytes]  # CONFIRM
    | tuple[Literal[11], _Ballot, int]  # CONFIRMED
)


class JournalMessageRequest(NamedTuple):
    volume: Id
    from_node: Count
    message: Annotated[PaxosMessage, many("fields")]


MESSAGE = Method(
    "jrnl",
    JournalMessageRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    one_way=True,
    about="Carries one message of `dfs.metadata.journal.replica`.",
)


class JournalGenesisRequest(NamedTuple):
    volume: Id
    entry: Bytes


class JournalGenesisReply(NamedTuple):
    seq: int


def _created(request: JournalGenesisRequest) -> dict[str, object]:
    try:
        params = unpack_genesis(request.entry).params
    except DfsError:  # The handler refuses it.
        params = {}
    name = params.get("name", "") if params else ""
    return {"volume": request.volume.hex(), "name": name}


GENESIS = Method(
    "jrnl.genesis",
    JournalGenesisRequest,
    JournalGenesisReply,
    senders=ANYBODY,
    repeatable=True,
    audit=_created,
    about="Writes the first entry of a journal. Idempotent, and allowed only while the volume's"
    " state in the registry is `creating`. Errors: AlreadyExists, VolumeDeleted.",
)


class JournalStatus(TypedDict):
    """The state of one replica of a journal."""

    chosen: int  # the position of the last chosen entry
    hash: bytes  # of that entry
    base: int  # the position of the snapshot
    accepted: int  # the position of the last entry, which may not be chosen yet
    promised: _Ballot
    owner: int | None  # the presumed leader
    owned: bool  # whether this replica is the leader
    version: int  # of `members`
    members: tuple[int, ...]


class JournalStatusRequest(NamedTuple):
    volume: Id


class JournalStatusReply(NamedTuple):
    status: JournalStatus


STATUS = Method(
    "jrnl.status",
    JournalStatusRequest,
    JournalStatusReply,
    senders=ANYBODY,
    repeatable=True,
    about="`status` is a map that describes this node's replica. Errors: NotFound, VolumeDeleted.",
)


class JournalVolumes(NamedTuple):
    volumes: VolumeIds


VOLUMES = Method(
    "jrnl.volumes",
    NO_FIELDS,
    JournalVolumes,
    senders=NODE,
    repeatable=True,
    about="Lists the volumes that have a replica on this node, including empty replicas.",
)

FORGET = Method(
    "jrnl.forget",
    JournalVolumes,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Permanently discards all but the end marker of these volumes. The sender knows from a"
    " journal, or from a node that already discarded it, that they have ended and have no name. It"
    " is also sent as a one-way reply to a `jrnl` message about a discarded volume.",
)

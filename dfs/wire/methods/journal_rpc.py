"""The methods through which metadata nodes replicate journals."""

from typing import Annotated, NamedTuple, TypedDict

from dfs.errors import DfsError
from dfs.volume import entries
from dfs.wire.arguments import many
from dfs.wire.fields import Bytes, Count, Id, VolumeIds
from dfs.wire.message_format import NO_FIELDS, WireTuple
from dfs.wire.method import ANYBODY, NODE, Method


class JournalMessageRequest(NamedTuple):
    volume: Id
    from_node: Count
    message: Annotated[WireTuple, many("fields")]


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
        genesis = entries.decode(request.entry)
        params = genesis.body[entries.GENESIS_PARAMS]
    except (DfsError, IndexError):  # The handler refuses it.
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
    promised: tuple[int, int]  # the highest ballot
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

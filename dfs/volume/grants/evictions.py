"""The clients that a volume keeps out for good.

A *client* is all sessions of a volume that have one name and one owner. A name has the host, the
process and its start time, and clients of every release repeat it when they replace a lost session.
The leader refuses an evicted client by that name, so the client need not cooperate or even be
reachable. A name is only a claim, but the owner is the authenticated user.

A client is evicted in three ways: by an operator, with its whole host (`host_fences`), or, if it
was exclusive, by the next writer. Each is recorded in a parameter of the volume. Every checkpoint
repeats the parameters, even one of an older release.

A leader of release 0.4 repeats the last writer without updating it, and one of 0.5 passes that
value on. A checkpoint of either release can therefore hide a writer. Newer leaders mark their own
checkpoints, and tell an exclusive client after which entry it has been the only writer.
"""

import re
from collections.abc import Mapping
from typing import Final

from dfs.base.hashing import digest
from dfs.base.ids import SessionId
from dfs.errors import Fenced, Forbidden, causes
from dfs.volume.entries import OWNER_SEPARATOR
from dfs.volume.grants.host_fences import HostFence, fence_covers, host_fences
from dfs.volume.records.params import VolumeParams

PARAMETER: Final = "evicted"  # ((client, (session ID, ...)), ...), oldest first
EXCLUSIVE_CLIENT: Final = (
    "exclusive_client"  # the last writer if it was exclusive, and otherwise b""
)
WRITERS_CHECKED: Final = "writers_checked"  # (the checkpoint's entry, `WRITERS_KNOWN_AFTER`)
# No checkpoint has this parameter, so an older leader cannot repeat it in a reply.
WRITERS_KNOWN_AFTER: Final = "writers_known_after"
FINAL_COMMITS: Final = "final_commits"  # likewise; see `metadata/leader/clients/final_commits.py`
MAX_EVICTIONS = 4096  # clients that a volume remembers; only an operator makes it forget one
# The end of a session name that no other process uses; see `dfs.client.session.naming`.
PROCESS_SUFFIX = re.compile(r" \(process \d+, since ([^)]*)\)$")
_NAME_SIZE, _OWNER_SIZE = 6, 2  # bytes of the two digests that make up a client
_ANY_OWNER = bytes(_OWNER_SIZE)  # COMPAT(0.3): its nodes record no owner
# The `details` of an error. Older clients would not know an error class of its own, and react
# properly to these two: `Fenced` ends their session, and `Forbidden` fails their calls.
_EVICTED = ("evicted",)


def client_of(session_name: str, owner: str | None = None) -> bytes:
    """The client to which the sessions with this name and owner belong."""
    user = _ANY_OWNER if owner is None else digest(owner.encode())[:_OWNER_SIZE]
    return digest(session_name.encode(errors="replace"))[:_NAME_SIZE] + user


def is_same_client(one: bytes, other: bytes) -> bool:
    """Whether the names agree, and the owners too unless one of them is unknown."""
    if one[:_NAME_SIZE] != other[:_NAME_SIZE]:
        return False
    return one == other or _ANY_OWNER in (one[_NAME_SIZE:], other[_NAME_SIZE:])


def host_of(session_name: str) -> str | None:
    """The host in a session's name, or None if the name identifies no process."""
    suffix = PROCESS_SUFFIX.search(session_name)
    return None if suffix is None else session_name[: suffix.start()].rpartition(" on ")[2]


def client_id(volume_name: str, client: bytes) -> str:
    """The text by which commands and messages name a client."""
    return f"{volume_name}/{client.hex()}"


def evicted_clients(params: VolumeParams) -> dict[bytes, tuple[SessionId, ...]]:
    """The evicted clients, with the sessions that each had at the time."""
    return dict(params.get(PARAMETER, ()))


def evicted_sessions(params: VolumeParams) -> frozenset[SessionId]:
    """The sessions of all evicted clients."""
    groups = [*evicted_clients(params).values()]
    groups += [fence.sids for fence in host_fences(params).values()]
    return frozenset(sid for sids in groups for sid in sids)


def with_eviction(params: VolumeParams, client: bytes, sids: tuple[SessionId, ...]) -> VolumeParams:
    """The parameters after an eviction. In a full list, it replaces the oldest one."""
    others = [row for row in params.get(PARAMETER, ()) if row[0] != client]
    return {**params, PARAMETER: (*others, (client, sids))[-MAX_EVICTIONS:]}


def with_writer(params: VolumeParams, session_name: str, *, exclusive: bool) -> VolumeParams:
    """The parameters after a session was opened for writing."""
    return {**params, EXCLUSIVE_CLIENT: client_of(session_name) if exclusive else b""}


def with_writers_checked(params: VolumeParams, seq: int, known_after: int) -> VolumeParams:
    """The parameters for checkpoint entry `seq`, from which `writers_known_after` reads."""
    if not params.get(EXCLUSIVE_CLIENT):  # No earlier client can return.
        return params
    return {**params, WRITERS_CHECKED: (seq, known_after)}


def writers_known_after(params: VolumeParams, seq: int) -> int:
    """The entry after which the parameters of checkpoint entry `seq` account for all writers."""
    saved_at, known_after = params.get(WRITERS_CHECKED, (0, 0))
    return known_after if saved_at == seq else seq


def rules_out_writers(reply_params: Mapping[str, object], since: int) -> bool:
    """Whether the leader that has readmitted an exclusive client rules out others after an entry.

    COMPAT(0.5): its leaders do not say what they know.
    """
    known_after = reply_params.get(WRITERS_KNOWN_AFTER)
    return isinstance(known_after, int) and known_after <= since


def refusal_of_open(params: VolumeParams, label: str, since: int = 0) -> Forbidden | None:
    """The error for a new session with this name and owner, if its client is evicted.

    `since` is the journal entry at which the client was first admitted, or 0 for a new client.
    """
    session_name, has_owner, owner = label.partition(OWNER_SEPARATOR)
    host = host_of(session_name)
    if host is None:
        return None  # A forced eviction records a client without knowing its name.
    for fence in host_fences(params).values():
        if not fence_covers(fence.host, host):
            continue
        if 0 < since < fence.seq:
            return Forbidden(_lost_to_fence(params, fence), *_EVICTED)
        if fence.active:
            return Forbidden(_refused_by_fence(params, fence), *_EVICTED)
    opener = client_of(session_name, owner if has_owner else None)
    for client in evicted_clients(params):
        if is_same_client(client, opener):
            return Forbidden(_message(params, client), *_EVICTED)
    return None


def refusal_of_displaced(params: VolumeParams, session_name: str) -> Forbidden | None:
    """The error for an exclusive client that returns after another client has written."""
    client = client_of(session_name)
    if params.get(EXCLUSIVE_CLIENT, client) == client:  # COMPAT(0.4): its leaders record nothing
        return None
    return Forbidden(
        f"another client has opened volume {params.get('name', '')} for writing since this"
        " exclusive mount last had it: stop the programs that used the mount, and mount again",
        *_EVICTED,
    )


def refusal_of_session(params: VolumeParams, sid: SessionId) -> Fenced | None:
    """The error for a request of this session, if its client is evicted."""
    for client, sids in evicted_clients(params).items():
        if sid in sids:
            return Fenced(_message(params, client), *_EVICTED)
    for fence in host_fences(params).values():
        if sid in fence.sids:
            return Fenced(_lost_to_fence(params, fence), *_EVICTED)
    return None


def self_eviction(why: str) -> Fenced:
    """The error of a client that knows by itself that it must not return."""
    return Fenced(why, *_EVICTED)


def eviction_behind(error: BaseException) -> Fenced | Forbidden | None:
    """The refusal of an evicted client, if that is the error or one of its causes."""
    refusals = (cause for cause in causes(error) if isinstance(cause, Fenced | Forbidden))
    return next((refusal for refusal in refusals if refusal.details == _EVICTED), None)


def _message(params: VolumeParams, client: bytes) -> str:
    return (
        f"an operator has evicted this client ({client_id(params.get('name', ''), client)}), and"
        " changes that were not synced are lost: ask the operator, then mount or open the volume"
        " again"
    )


def _lost_to_fence(params: VolumeParams, fence: HostFence) -> str:
    return (
        f"host {fence.host} was fenced off volume {params.get('name', '')}, because it was lost or"
        " out of service, and changes that were not synced are lost: stop the programs, and mount"
        " or open the volume again"
    )


def _refused_by_fence(params: VolumeParams, fence: HostFence) -> str:
    return (
        f"host {fence.host} is fenced off volume {params.get('name', '')}: wait until the node has"
        " been ready for a minute without the out-of-service taint, or run `dfs client unfence"
        f" {fence.host}`"
    )

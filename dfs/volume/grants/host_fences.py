"""The hosts that are fenced off a volume.

A fence evicts all clients of one host, which the leader recognizes by their session names. While it
is *active*, the host opens no session. After it is lifted, the host may have new clients, but those
from before the fence stay out, even if they were cut off all the time and had no session to end. A
returning client says at which journal entry it was first admitted, so no clock is involved.

The list is a parameter of the volume, like that of `dfs.volume.grants.evictions`.
"""

from typing import Final, NamedTuple

from dfs.base.hashing import digest
from dfs.base.ids import SessionId
from dfs.volume.records.params import VolumeParams

PARAMETER: Final = "fenced_hosts"  # (HostFence, ...), oldest first
MAX_FENCES = 1024  # hosts that a volume remembers; a further one replaces the oldest
MAX_HOST = 64  # characters of a machine's name in a session name


class HostFence(NamedTuple):
    """The latest fence of one host. The order of the fields is a stored format."""

    host: str  # see `session_host`
    seq: int  # of its journal entry
    active: bool
    sids: tuple[SessionId, ...]  # the sessions that the host had at the time


def session_host(machine: str) -> str:
    """The name of a machine in session names. Long names that begin alike stay distinct."""
    if len(machine) <= MAX_HOST:
        return machine
    return f"{machine[:MAX_HOST]}~{digest(machine.encode(errors='replace'))[:4].hex()}"


def fence_covers(fenced_host: str, host: str | None) -> bool:
    """Whether the fence of a host applies to the host that a session's name has."""
    return host in (fenced_host, fenced_host[:MAX_HOST])  # COMPAT(0.4): it cuts a long name off


def host_fences(params: VolumeParams) -> dict[str, HostFence]:
    """The fences by host, including the lifted ones."""
    fences = (HostFence(*row) for row in params.get(PARAMETER, ()))
    return {fence.host: fence for fence in fences}


def with_host_fence(params: VolumeParams, fence: HostFence) -> VolumeParams:
    """The parameters after a fence is set or lifted."""
    others = [(*each,) for each in host_fences(params).values() if each.host != fence.host]
    return {**params, PARAMETER: (*others, (*fence,))[-MAX_FENCES:]}

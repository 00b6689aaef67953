"""Listing the clients of a volume and their locks, and evicting clients.

These requests open no session, so they recall no lease and do not wait for a hung client.
"""

from dataclasses import dataclass

import trio

from dfs.base.ids import NO_SESSION
from dfs.client.connect import Cluster
from dfs.client.registry import VolumeInfo
from dfs.client.session.naming import parse_session_name
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.errors import UnknownMethod
from dfs.volume.grants.evictions import client_id, client_of
from dfs.volume.grants.host_fences import session_host
from dfs.volume.grants.lock_requests import MAX_SURVEYED, SURVEY_WAIT
from dfs.volume.grants.locks import END, EXCLUSIVE, program_target
from dfs.wire.methods import lock_rpc, volume_rpc
from dfs.wire.volume_fields import VolumeRequest

EVICTION_POLL = 0.25  # seconds between the checks whether an evicted client's sessions have ended


@dataclass(frozen=True, slots=True)
class HeldLease:
    """A lease on the inode `root`; `kind` is "write", "read" or "shared"."""

    root: int
    kind: str


@dataclass(frozen=True, slots=True)
class VolumeClient:
    """An open session. The sessions of one client have the same `id`."""

    id: str
    volume: str
    session: int
    user: str | None  # "" for an operator; None if a node of release 0.3 opened the session
    host: str | None
    pid: int | None
    program: str
    since_ns: int | None
    mode: str
    last_contact: float | None  # seconds ago; None if the current leader has had no request
    leases: tuple[HeldLease, ...]
    evicted: bool


@dataclass(frozen=True, slots=True)
class ListedLock:
    """A lock that a process holds or waits for."""

    inode: int
    state: str  # "held" or "waiting"
    call: str  # "flock" or "fcntl"
    mode: str  # "shared" or "exclusive"
    start: int
    end: int | None  # the last byte; None for the end of the file
    client: str
    host: str | None
    pid: int | None  # on that host; None if the client has not named it


@dataclass(frozen=True, slots=True)
class UnreportedClient:
    """A client that may have more locks than are listed."""

    client: str
    name: str
    reason: str
    truncated: bool = False  # its list stopped at `MAX_SURVEYED` locks


async def list_clients(
    cluster: Cluster, info: VolumeInfo, *, timeout: float, readers: bool = False
) -> list[VolumeClient]:
    """The open sessions of a volume. Raises `FsError` EIO after `timeout` s without a quorum.

    `readers` adds the clients that only read past states, with the mode "past" and the session 0.
    """
    router = VolumeRouter(cluster, info.volume_id)
    request = VolumeRequest(volume=info.volume_id)
    reply = await ask_until_answered(
        router, volume_rpc.CLIENTS, request, deadline=timeout, waits=0.0
    )
    sessions = [*reply.sessions]
    known = {(session.name, session.user) for session in sessions}
    for name, user, idle in await _readers(router, request, timeout) if readers else ():
        if (name, user) not in known:  # A mount also reads its `.snapshots`.
            reader = volume_rpc.ListedSession(
                NO_SESSION, name=name, user=user, mode="past", idle=idle, leases=(), evicted=False
            )
            sessions.append(reader)
    return [_client(info.name, session) for session in sessions]


async def _readers(
    router: VolumeRouter, request: VolumeRequest, timeout: float
) -> tuple[volume_rpc.ListedReader, ...]:
    try:
        reply = await ask_until_answered(
            router, volume_rpc.READERS, request, deadline=timeout, waits=0.0, added_in="0.7"
        )
    except UnknownMethod:  # COMPAT(0.6): its leader knows no readers.
        return ()
    return reply.readers


def _client(volume: str, session: volume_rpc.ListedSession) -> VolumeClient:
    program, host, pid, since = parse_session_name(session.name)
    leases = tuple(
        HeldLease(lease.root, "shared" if lease.shared else "write" if lease.write else "read")
        for lease in session.leases
    )
    return VolumeClient(
        id=client_id(volume, client_of(session.name, session.user)),
        volume=volume,
        session=session.sid,
        user=session.user,
        host=host,
        pid=pid,
        program=program,
        since_ns=since,
        mode=session.mode,
        last_contact=session.idle,
        leases=leases,
        evicted=session.evicted,
    )


async def list_locks(
    cluster: Cluster, info: VolumeInfo, *, timeout: float
) -> tuple[list[ListedLock], list[UnreportedClient]]:
    """The locks of a volume, and the clients whose locks are not all known.

    Each client answers at its own moment, so a lock that changes hands may appear twice.
    """
    router = VolumeRouter(cluster, info.volume_id)
    request = VolumeRequest(volume=info.volume_id)
    reply = await ask_until_answered(
        router, lock_rpc.LOCKS, request, deadline=timeout, waits=SURVEY_WAIT, writes=True
    )
    locks = []
    unreported = []
    for session in reply.sessions:
        client = client_id(info.name, client_of(session.name, session.user))
        host = parse_session_name(session.name).host
        if session.gap:
            truncated = len(session.locks) >= MAX_SURVEYED
            unreported.append(UnreportedClient(client, session.name, session.gap, truncated))
        locks += [
            ListedLock(
                inode=ino,
                state="waiting" if waiting else "held",
                call="flock" if flock else "fcntl",
                mode="exclusive" if kind == EXCLUSIVE else "shared",
                start=start,
                end=None if end == END else end,
                client=client,
                host=host,
                pid=pid or None,
            )
            for ino, flock, kind, start, end, waiting, pid in session.locks
            if (ino, flock) != program_target(ino)
        ]
    return locks, unreported


async def evict_client(
    cluster: Cluster,
    info: VolumeInfo,
    client: bytes,
    *,
    timeout: float,
    force: bool = False,
    forget_oldest: bool = False,
) -> None:
    """Evict a client, and return when its sessions have ended. The call may be repeated.

    Once the leader has recorded the eviction, it completes without the caller. Raises `NotFound`
    for a client without a session, unless `force` is set, and `InvalidArgument` if the volume can
    remember no further eviction, unless `forget_oldest` is set. Also raises `Forbidden`, `FsError`
    ENOSPC, or `FsError` EIO after `timeout` s without a quorum.
    """
    router = VolumeRouter(cluster, info.volume_id)
    request = volume_rpc.EvictRequest(
        info.volume_id, client=client, force=force, forget_oldest=forget_oldest
    )
    while True:
        reply = await ask_until_answered(
            router, volume_rpc.EVICT, request, deadline=timeout, waits=0.0, writes=True
        )
        if not reply.open_sessions:
            return
        await trio.sleep(EVICTION_POLL)


async def fence_host(cluster: Cluster, volume: bytes, machine: str, *, timeout: float) -> bool:
    """Evict all clients of a machine, and refuse new ones. Returns whether no session is left.

    The remaining sessions end within 15 s, and the call may be repeated to learn of that. Raises
    `NotFound`, `Forbidden`, `FsError` ENOSPC, or `FsError` EIO after `timeout` s without a quorum.
    """
    return not await _change_fence(cluster, volume, machine, lifts=0, timeout=timeout)


async def lift_fence(
    cluster: Cluster, volume: bytes, machine: str, seq: int, *, timeout: float
) -> None:
    """Admit new clients of a machine, if its fence is that of entry `seq`; see `fence_host`."""
    await _change_fence(cluster, volume, machine, lifts=seq, timeout=timeout)


async def host_silence(
    cluster: Cluster, volume: bytes, machine: str, *, timeout: float
) -> float | None:
    """The seconds for which a machine's sessions have sent nothing to a working leader.

    Returns None if the machine has no session. Raises as `fence_host` does.
    """
    router = VolumeRouter(cluster, volume)
    request = volume_rpc.SilenceRequest(volume, host=session_host(machine))
    reply = await ask_until_answered(
        router, volume_rpc.SILENCE, request, deadline=timeout, waits=0.0, added_in="0.5"
    )
    return reply.seconds


async def _change_fence(
    cluster: Cluster, volume: bytes, machine: str, *, lifts: int, timeout: float
) -> int:
    """Set or lift a machine's fence, and return the number of its open sessions."""
    router = VolumeRouter(cluster, volume)
    request = volume_rpc.HostFenceRequest(volume, host=session_host(machine), lifts=lifts)
    reply = await ask_until_answered(
        router, volume_rpc.FENCE, request, deadline=timeout, waits=0.0, writes=True, added_in="0.5"
    )
    return reply.open_sessions

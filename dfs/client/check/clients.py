"""Listing the clients of a volume and their locks, and evicting clients.

These requests open no session, so they recall no lease and do not wait for a hung client.
"""

from dataclasses import dataclass
from typing import Any

import trio

from dfs.client.connect import Cluster
from dfs.client.registry import VolumeInfo
from dfs.client.session.naming import parse_session_name
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.volume.grants.evictions import client_id, client_of
from dfs.volume.grants.host_fences import session_host
from dfs.volume.grants.lock_requests import SURVEY_WAIT
from dfs.volume.grants.locks import END, EXCLUSIVE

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


async def list_clients(cluster: Cluster, info: VolumeInfo, *, timeout: float) -> list[VolumeClient]:
    """The open sessions of a volume. Raises `FsError` EIO after `timeout` s without a quorum."""
    (rows,) = await _ask(VolumeRouter(cluster, info.volume_id), info, "vol.clients", (), timeout)
    found = []
    for sid, name, owner, mode, idle, leases, evicted in rows:
        program, host, pid, since = parse_session_name(name)
        held = tuple(
            HeldLease(root, "shared" if shared else "write" if write else "read")
            for root, write, shared in leases
        )
        who = client_id(info.name, client_of(name, owner)), info.name, sid, owner, host, pid
        found.append(VolumeClient(*who, program, since, mode, idle, held, evicted))
    return found


async def list_locks(
    cluster: Cluster, info: VolumeInfo, *, timeout: float
) -> tuple[list[ListedLock], list[UnreportedClient]]:
    """The locks of a volume, and the clients whose locks are not all known.

    Each client answers at its own moment, so a lock that changes hands may appear twice.
    """
    router = VolumeRouter(cluster, info.volume_id)
    (sessions,) = await _ask(router, info, "vol.locks", (), timeout, waits=SURVEY_WAIT)
    locks = []
    unreported = []
    for name, owner, rows, gap in sessions:
        client = client_id(info.name, client_of(name, owner))
        host = parse_session_name(name).host
        if gap:
            unreported.append(UnreportedClient(client, name, gap))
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
            for ino, flock, kind, start, end, waiting, pid in rows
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
    args = (client, force, forget_oldest)
    while True:
        (still_open,) = await _ask(router, info, "vol.evict", args, timeout)
        if not still_open:
            return
        await trio.sleep(EVICTION_POLL)


async def fence_host(cluster: Cluster, volume: bytes, machine: str, *, timeout: float) -> bool:
    """Evict all clients of a machine, and refuse new ones. Returns whether no session is left.

    The remaining sessions end within 15 s, and the call may be repeated to learn of that. Raises
    `NotFound`, `Forbidden`, `FsError` ENOSPC, or `FsError` EIO after `timeout` s without a quorum.
    """
    return not await _ask_about_host(cluster, "vol.fence", volume, machine, 0, timeout=timeout)


async def lift_fence(
    cluster: Cluster, volume: bytes, machine: str, seq: int, *, timeout: float
) -> None:
    """Admit new clients of a machine, if its fence is that of entry `seq`; see `fence_host`."""
    await _ask_about_host(cluster, "vol.fence", volume, machine, seq, timeout=timeout)


async def host_silence(
    cluster: Cluster, volume: bytes, machine: str, *, timeout: float
) -> float | None:
    """The seconds for which a machine's sessions have sent nothing to a working leader.

    Returns None if the machine has no session. Raises as `fence_host` does.
    """
    silence: float | None = await _ask_about_host(
        cluster, "vol.silence", volume, machine, timeout=timeout
    )
    return silence


async def _ask_about_host(
    cluster: Cluster, method: str, volume: bytes, machine: str, *args: Any, timeout: float
) -> Any:
    (answer,) = await ask_until_answered(
        VolumeRouter(cluster, volume),
        method,
        (volume, session_host(machine), *args),
        deadline=timeout,
        waits=0.0,
        writes=method == "vol.fence",
        added_in="0.5",
    )
    return answer


async def _ask(
    router: VolumeRouter,
    info: VolumeInfo,
    method: str,
    args: tuple[Any, ...],
    timeout: float,
    waits: float = 0.0,
) -> Any:
    return await ask_until_answered(
        router,
        method,
        (info.volume_id, *args),
        deadline=timeout,
        waits=waits,
        writes=method != "vol.clients",
    )

"""Status and control of the garbage collector, for `dfs gc`."""

import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypedDict

from dfs.client.cluster import gc_pause
from dfs.client.connect import Cluster
from dfs.client.diagnosis import grouped, reason
from dfs.client.opening import open_volume, registry
from dfs.client.paths import path_of
from dfs.client.registry import CREATED
from dfs.client.volumes.usage import usages
from dfs.daemon.workers import PAUSED
from dfs.errors import (
    HOW_TO_START,
    DfsError,
    DiskFull,
    Forbidden,
    InvalidArgument,
    NoQuorum,
    UnknownMethod,
)
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import gc_rpc, node_rpc
from dfs.wire.reports.gc_status import GcChunkStatus, GcCycleStatus

log = logging.getLogger(__name__)

TIMEOUT = 5.0  # seconds to wait for a node
WORKER = "collect"


class GcStatus(TypedDict):
    """The result of the last GC cycle, and the collector's state."""

    node: str  # the collecting node, or ""
    paused: list[str]  # node names
    errors: list[str]
    round: GcCycleStatus  # the last cycle; empty before the first
    state: str
    next_in: float | None  # seconds
    last_error: str
    deleted: int  # objects, since that daemon started
    deleted_bytes: int
    live_bytes: int | None  # the size of all files, or None if a volume does not answer


class ChunkExplanation(TypedDict):
    """What references a chunk, as of the last GC cycle."""

    id: str  # shortened hex
    size: int
    references: int  # 0 for garbage
    since: int  # when it was found unreferenced, in ns; 0 if it had a reference before
    volumes: list[str]  # the names of the volume and its clones
    path: str  # "" if it is unknown


async def _ask_all[RequestT: WireTuple, ReplyT: WireTuple](
    cluster: Cluster, method: Method[RequestT, ReplyT], request: RequestT
) -> dict[str, ReplyT | DfsError]:
    """Ask every metadata node; raises `NoQuorum` if none answers."""
    addresses = {n.name: n.metadata_addr for n in cluster.get_map().nodes if n.metadata_addr}

    async def ask(name: str) -> ReplyT:
        reply, _ = await calls.call(cluster.rpc, addresses[name], method, request, timeout=TIMEOUT)
        return reply

    found = await all_answers(addresses, ask)
    errors = {name: answer for name, answer in found.items() if isinstance(answer, DfsError)}
    if len(errors) == len(found):
        if _all(errors, UnknownMethod):
            raise UnknownMethod(
                f"the metadata daemons run a release that does not support {method.name}:"
                " upgrade them"
            )
        if _all(errors, Forbidden):
            raise next(iter(errors.values()))
        details = grouped((name, _why(cluster, name, e)) for name, e in errors.items())
        raise NoQuorum(
            f"no metadata node answers ({details}): start them with {HOW_TO_START};"
            " `dfs cluster status` shows what is down"
        )
    return found


def _why(cluster: Cluster, name: str, error: DfsError) -> str:
    address = next(n.metadata_addr for n in cluster.get_map().nodes if n.name == name)
    return reason(error, address)


def _all(errors: dict[str, DfsError], kind: type[DfsError]) -> bool:
    return all(isinstance(error, kind) for error in errors.values())


async def status(cluster: Cluster) -> GcStatus:
    """Return the result of the last GC cycle and the collector's state."""
    found = await _ask_all(cluster, gc_rpc.STATUS, ())
    report: GcStatus = {
        "node": "",
        "paused": [],
        "errors": [],
        "round": {},
        "state": "",
        "next_in": None,
        "last_error": "",
        "deleted": 0,
        "deleted_bytes": 0,
        "live_bytes": None,
    }
    is_paused = False
    try:
        is_paused = bool(await gc_pause.paused_since(cluster, timeout=TIMEOUT))
    except DfsError as e:
        report["errors"].append(f"the stored pause: {e}")
    for name, answer in found.items():
        if isinstance(answer, DfsError):
            report["errors"].append(f"{name}: {_why(cluster, name, answer)}")
            continue
        worker = answer.worker
        state = PAUSED if is_paused and worker.get("reads_pause") else worker["state"]
        if state == PAUSED:
            report["paused"].append(name)
        if answer.collects:
            report["node"] = name
            report["round"] = answer.report
            report["state"] = state
            report["next_in"] = worker["next_in"]
            report["last_error"] = worker["last_error"]
            report["deleted"] = worker["items"]
            report["deleted_bytes"] = worker["bytes"]
    if report["round"]:
        report["live_bytes"] = await _live_bytes(cluster)
    return report


async def _live_bytes(cluster: Cluster) -> int | None:
    """Return the total size of the files in all volumes, or None if it is unknown."""
    try:
        async with registry(cluster, mode="ro", timeout=TIMEOUT) as opened:
            volumes = [v.volume_id for v in await opened.list() if v.state == CREATED]
    except DfsError:
        return None  # other parts of the status report what is down
    found = await usages(cluster, volumes)
    return sum(used.bytes for used in found.values()) if len(found) == len(volumes) else None


async def run(cluster: Cluster, *, dry: bool = False) -> None:
    """Delete all garbage now, or with `dry` only count it.

    Raises `InvalidArgument` if the collecting node is paused.
    """
    found = await status(cluster)
    if found["state"] == PAUSED:
        raise InvalidArgument(
            f"garbage collection is paused at {', '.join(found['paused'])}: run `dfs gc resume` "
            "first"
        )
    await _ask_all(cluster, gc_rpc.RUN, gc_rpc.GcRunRequest(dry))


async def pause_or_resume(
    cluster: Cluster, action: str, *, warn: Callable[[str], None] = log.warning
) -> list[str]:
    """Store a "pause" or a "resume", and return the nodes that did not answer.

    Any other `action` is one of `node.steer`, and goes to the worker of each node.
    """
    if action == "pause" and await _store_pause(cluster, warn):
        found = await _ask_all(cluster, gc_rpc.STATUS, ())
        replies = [answer for answer in found.values() if not isinstance(answer, DfsError)]
        # COMPAT(0.6): its collector can only be stopped, until its daemon restarts.
        if all(reply.worker.get("reads_pause") for reply in replies):
            action = "resume"  # The stored pause replaces an earlier one of the workers.
    elif action == "resume":
        await gc_pause.set_paused(cluster, paused=False)
        action = "run"  # A paused collector waits for its usual interval, even on full disks.
    steered = await _ask_all(cluster, node_rpc.STEER, node_rpc.NodeSteerRequest(WORKER, action))
    return _unanswered(steered)


async def _store_pause(cluster: Cluster, warn: Callable[[str], None]) -> bool:
    try:
        await gc_pause.set_paused(cluster, paused=True)
    except (NoQuorum, DiskFull) as e:
        warn(
            f"the pause cannot be stored ({e}), so it also stops restore points, and a restart ends"
            " it: repeat the command when the cluster accepts writes"
        )
        return False
    return True


def _unanswered(answers: Mapping[str, object]) -> list[str]:
    return [name for name, answer in answers.items() if isinstance(answer, DfsError)]


async def explain(cluster: Cluster, prefixes: Sequence[bytes]) -> list[ChunkExplanation]:
    """Explain what references the chunks with these ID prefixes, as of the last GC cycle."""
    rows = [row for prefix in prefixes for row in await _known(cluster, prefix)]
    async with registry(cluster, mode="ro") as opened:
        volumes = await opened.list()
    found: list[ChunkExplanation] = []
    for row in rows:
        # A volume and its clones form a family, which their common salt identifies.
        names = [v.name for v in volumes if v.params.get("salt") == row["family"]]
        path = await _path(cluster, names, row["inode"]) if row["inode"] else ""
        found.append(
            {
                "id": row["id"].hex(),
                "size": row["size"],
                "references": row["references"],
                "since": row["since"],
                "volumes": names,
                "path": path,
            }
        )
    return found


async def _path(cluster: Cluster, names: Iterable[str], ino: int) -> str:
    """Return the path of an inode in the first volume that has it."""
    for name in names:
        async with open_volume(cluster, name, mode="ro", user="dfs gc why") as volume:
            if (path := await path_of(volume.fs, ino)) is not None:
                return f"{name}:{os.fsdecode(path)}"
    return ""


async def _known(cluster: Cluster, prefix: bytes) -> Sequence[GcChunkStatus]:
    """Return the collector's rows for an ID prefix. The other nodes answer with None."""
    for answer in (await _ask_all(cluster, gc_rpc.WHY, gc_rpc.GcWhyRequest(prefix))).values():
        if not isinstance(answer, DfsError) and answer.chunks is not None:
            return answer.chunks
    raise NoQuorum(
        "no reachable metadata node is running garbage collection: try again in a minute"
    )

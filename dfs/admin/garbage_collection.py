"""The collector, as operators see and steer it; see `metadata/gc/README.md`."""

import os
from collections.abc import Iterable, Sequence
from typing import Any

from dfs.client.connect import Cluster
from dfs.client.diagnosis import grouped, reason
from dfs.client.opening import open_volume, registry
from dfs.client.paths import path_of
from dfs.client.registry import CREATED
from dfs.client.usage import usages
from dfs.daemon.workers import PAUSED
from dfs.errors import HOW_TO_START, DfsError, Forbidden, InvalidArgument, NoQuorum, UnknownMethod
from dfs.rpc.hedging import all_answers

TIMEOUT = 5.0  # seconds a node is given
WORKER = "collect"

Answers = dict[str, Any]  # node name -> answer or DfsError


async def _ask_all(cluster: Cluster, method: str, args: tuple[Any, ...] = ()) -> Answers:
    """Ask every metadata node; raises `NoQuorum` if none answers."""
    addresses = {n.name: n.metadata_addr for n in cluster.get_map().nodes if n.metadata_addr}

    async def ask(name: str) -> Any:
        result, _ = await cluster.rpc.call(addresses[name], method, args, timeout=TIMEOUT)
        return result

    found: Answers = await all_answers(addresses, ask)
    if all(isinstance(answer, DfsError) for answer in found.values()):
        if _all(found, UnknownMethod):
            raise UnknownMethod(
                f"the metadata daemons run a release that does not support {method}: upgrade them"
            )
        if _all(found, Forbidden):
            raise next(iter(found.values()))
        told = grouped((name, _why(cluster, name, e)) for name, e in found.items())
        raise NoQuorum(
            f"no metadata node answers ({told}): start them with {HOW_TO_START};"
            " `dfs cluster status` shows what is down"
        )
    return found


def _why(cluster: Cluster, name: str, error: DfsError) -> str:
    address = next(n.metadata_addr for n in cluster.get_map().nodes if n.name == name)
    return reason(error, address)


def _all(found: Answers, kind: type[DfsError]) -> bool:
    return all(isinstance(answer, kind) for answer in found.values())


async def status(cluster: Cluster) -> dict[str, Any]:
    """What the last round came to, and what comes next.

    Keys: `node` (who collects, "" if nobody does now), `paused` (names of nodes), `errors`, `round`
    (fields of `dfs.metadata.gc.cycle.Report`, empty before the first one), `state`, `next_in` (s),
    `last_error`, `deleted` and `deleted_bytes` (since the daemon of that node started), and
    `live_bytes` (sizes of all files, None if a volume does not answer).
    """
    found = await _ask_all(cluster, "gc.status")
    report: dict[str, Any] = {
        "node": "", "paused": [], "errors": [], "round": {}, "state": "", "next_in": None,
        "last_error": "", "deleted": 0, "deleted_bytes": 0, "live_bytes": None,
    }  # fmt: skip
    for name, answer in found.items():
        if isinstance(answer, DfsError):
            report["errors"].append(f"{name}: {_why(cluster, name, answer)}")
            continue
        collects, last, worker = answer
        if worker["state"] == "paused":
            report["paused"].append(name)
        if collects:
            keys = ("state", "next_in", "last_error")
            report |= {"node": name, "round": dict(last)} | {key: worker[key] for key in keys}
            report |= {"deleted": worker["items"], "deleted_bytes": worker["bytes"]}
    if report["round"]:
        report["live_bytes"] = await _live_bytes(cluster)
    return report


async def _live_bytes(cluster: Cluster) -> int | None:
    """What the files of all volumes hold now."""
    try:
        async with registry(cluster, mode="ro", timeout=TIMEOUT) as opened:
            volumes = [v.volume_id for v in await opened.list() if v.state == CREATED]
    except DfsError:
        return None  # who asks is told by other lines what is down
    found = await usages(cluster, volumes)
    return sum(used.bytes for used in found.values()) if len(found) == len(volumes) else None


async def run(cluster: Cluster, *, dry: bool = False) -> None:
    """Have all garbage deleted now; `dry`: have it counted only.

    Raises `InvalidArgument` if the node that collects is paused.
    """
    found = await status(cluster)
    if found["state"] == PAUSED:
        raise InvalidArgument(
            f"garbage collection is paused at {', '.join(found['paused'])}: run `dfs gc resume` "
            "first"
        )
    await _ask_all(cluster, "gc.run", (dry,))


async def pause_or_resume(cluster: Cluster, action: str) -> list[str]:
    """ "pause" or "resume" collection; names of nodes that did not answer."""
    found = await _ask_all(cluster, "node.steer", (WORKER, action))
    return [name for name, answer in found.items() if isinstance(answer, DfsError)]


async def explain(cluster: Cluster, prefixes: Sequence[bytes]) -> list[dict[str, Any]]:
    """What keeps the chunks whose ids begin with one of these, as of the last round.

    Keys: `id` (hex, cut), `size`, `references` (0: garbage), `volumes` (names of those that may
    have it: a clone shares with its original), `path` ("" if it cannot be told), `since` (ns: when
    it was found to be named by nobody, 0 if somebody did before).
    """
    rows = [row for prefix in prefixes for row in await _known(cluster, prefix)]
    async with registry(cluster, mode="ro") as opened:
        volumes = await opened.list()
    found = []
    for row in rows:
        names = [v.name for v in volumes if v.params.get("salt") == row["family"]]
        path = await _path(cluster, names, row["inode"]) if row["inode"] else ""
        told = {key: row[key] for key in ("size", "references", "since")}
        found.append({"id": row["id"].hex(), **told, "volumes": names, "path": path})
    return found


async def _path(cluster: Cluster, names: Iterable[str], ino: int) -> str:
    """Where an inode is in the first volume that has it."""
    for name in names:
        async with open_volume(cluster, name, mode="ro", user="dfs gc why") as volume:
            if (path := await path_of(volume.fs, ino)) is not None:
                return f"{name}:{os.fsdecode(path)}"
    return ""


async def _known(cluster: Cluster, prefix: bytes) -> list[dict[str, Any]]:
    for answer in (await _ask_all(cluster, "gc.why", (prefix,))).values():
        if not isinstance(answer, DfsError) and answer[0] is not None:
            return [dict(row) for row in answer[0]]
    raise NoQuorum(
        "no reachable metadata node is running garbage collection: try again in a minute"
    )

"""Status and control of the garbage collector, for `dfs gc`."""

import os
from collections.abc import Iterable, Sequence
from typing import Any

from dfs.client.connect import Cluster
from dfs.client.diagnosis import grouped, reason
from dfs.client.opening import open_volume, registry
from dfs.client.paths import path_of
from dfs.client.registry import CREATED
from dfs.client.volumes.usage import usages
from dfs.daemon.workers import PAUSED
from dfs.errors import HOW_TO_START, DfsError, Forbidden, InvalidArgument, NoQuorum, UnknownMethod
from dfs.rpc.hedging import all_answers

TIMEOUT = 5.0  # seconds to wait for a node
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
        details = grouped((name, _why(cluster, name, e)) for name, e in found.items())
        raise NoQuorum(
            f"no metadata node answers ({details}): start them with {HOW_TO_START};"
            " `dfs cluster status` shows what is down"
        )
    return found


def _why(cluster: Cluster, name: str, error: DfsError) -> str:
    address = next(n.metadata_addr for n in cluster.get_map().nodes if n.name == name)
    return reason(error, address)


def _all(found: Answers, kind: type[DfsError]) -> bool:
    return all(isinstance(answer, kind) for answer in found.values())


async def status(cluster: Cluster) -> dict[str, Any]:
    """Return the result of the last GC cycle and the collector's state.

    Keys: `node` (the collecting node, or ""), `paused` (node names), `errors`, `round` (the report
    of the last cycle, empty before the first), `state`, `next_in` (s), `last_error`, `deleted` and
    `deleted_bytes` (since that daemon started), and `live_bytes` (the size of all files, or None if
    a volume does not answer).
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
        collects, last_cycle, worker = answer
        if worker["state"] == "paused":
            report["paused"].append(name)
        if collects:
            keys = ("state", "next_in", "last_error")
            report |= {"node": name, "round": dict(last_cycle)} | {key: worker[key] for key in keys}
            report |= {"deleted": worker["items"], "deleted_bytes": worker["bytes"]}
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
    await _ask_all(cluster, "gc.run", (dry,))


async def pause_or_resume(cluster: Cluster, action: str) -> list[str]:
    """Send `action` ("pause" or "resume") to all nodes. Return those that did not answer."""
    found = await _ask_all(cluster, "node.steer", (WORKER, action))
    return [name for name, answer in found.items() if isinstance(answer, DfsError)]


async def explain(cluster: Cluster, prefixes: Sequence[bytes]) -> list[dict[str, Any]]:
    """Explain what references the chunks with these ID prefixes, as of the last GC cycle.

    Keys: `id` (shortened hex), `size`, `references` (0 for garbage), `volumes` (the names of the
    volume and its clones), `path` ("" if unknown), and `since` (when the chunk was found
    unreferenced, in ns; 0 if it had a reference before).
    """
    rows = [row for prefix in prefixes for row in await _known(cluster, prefix)]
    async with registry(cluster, mode="ro") as opened:
        volumes = await opened.list()
    found = []
    for row in rows:
        # A volume and its clones form a family, which their common salt identifies.
        names = [v.name for v in volumes if v.params.get("salt") == row["family"]]
        path = await _path(cluster, names, row["inode"]) if row["inode"] else ""
        details = {key: row[key] for key in ("size", "references", "since")}
        found.append({"id": row["id"].hex(), **details, "volumes": names, "path": path})
    return found


async def _path(cluster: Cluster, names: Iterable[str], ino: int) -> str:
    """Return the path of an inode in the first volume that has it."""
    for name in names:
        async with open_volume(cluster, name, mode="ro", user="dfs gc why") as volume:
            if (path := await path_of(volume.fs, ino)) is not None:
                return f"{name}:{os.fsdecode(path)}"
    return ""


async def _known(cluster: Cluster, prefix: bytes) -> list[dict[str, Any]]:
    """Return the collector's rows for an ID prefix. The other nodes answer with None."""
    for answer in (await _ask_all(cluster, "gc.why", (prefix,))).values():
        if not isinstance(answer, DfsError) and answer[0] is not None:
            return [dict(row) for row in answer[0]]
    raise NoQuorum(
        "no reachable metadata node is running garbage collection: try again in a minute"
    )

"""The space that `dfs volume info` shows."""

from dfs.base.formatting import human_duration, human_size
from dfs.cli.common.invocation import JsonObject
from dfs.cli.files.fast_du import read_answer
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.cluster.map import METADATA
from dfs.errors import DfsError
from dfs.rpc.hedging import all_answers
from dfs.volume.held import WHOLE_VOLUME

TIMEOUT = 3.0  # seconds for the collector's reply
FIELDS = "held_bytes", "live_bytes", "dead_bytes", "history_bytes", "space_age"


async def read_space(fs: FileSystem, name: str) -> JsonObject:
    """Return the `FIELDS`. Those that are unknown are None, and `space_error` may say why."""
    found: JsonObject = dict.fromkeys(FIELDS)
    try:
        answer = await read_answer(fs, name, [WHOLE_VOLUME])
    except DfsError as e:
        return {**found, "space_error": str(e)}
    if answer.space is None:
        return {**found, "space_error": "the metadata nodes need release 0.5 to count it"}
    found["held_bytes"] = answer.held_in(WHOLE_VOLUME)
    found["space_age"] = 0 if answer.is_current else round(answer.age, 3)
    found["live_bytes"] = answer.space.live
    found["dead_bytes"] = answer.space.dead
    retained = await _retained(fs.session.cluster, fs.session.params["salt"])
    if retained is not None:
        found["history_bytes"] = max(0, retained - answer.space.in_chunks)
    return found


async def _retained(cluster: Cluster, family: bytes) -> int | None:
    """The bytes of the chunks that the collector keeps for a volume and its clones."""

    async def ask(address: str) -> int | None:
        (size,), _ = await cluster.rpc.call(address, "gc.family", (family,), timeout=TIMEOUT)
        return None if size is None else int(size)

    addresses = [node.address(METADATA) for node in cluster.get_map().nodes if node.metadata_addr]
    answers = await all_answers(addresses, ask)
    return next((size for size in answers.values() if isinstance(size, int)), None)


def space_lines(found: JsonObject) -> list[str]:
    """Return the text for the result of `read_space`."""
    if "space_error" in found:
        return [f"  space       unknown: {found['space_error']}"]
    history = (
        "an unknown amount"
        if found["history_bytes"] is None
        else human_size(found["history_bytes"])
    )
    live = human_size(found["live_bytes"])
    dead = human_size(found["dead_bytes"])
    age = f", as of {human_duration(found['space_age'])} ago" if found["space_age"] else ""
    return [
        f"  held        {human_size(found['held_bytes'])}, as quotas count{age}",
        f"  space       {live} live, {dead} dead, {history} for history, snapshots and clones",
    ]

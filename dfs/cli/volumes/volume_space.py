"""The space that `dfs volume info` shows."""

from typing import NotRequired, TypedDict

from dfs.base.formatting import human_duration, human_size
from dfs.cli.files.fast_du import read_answer
from dfs.client.cluster.own_grants import granted_volumes
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.cluster.map import METADATA
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume.held import WHOLE_VOLUME
from dfs.wire.methods import gc_rpc

TIMEOUT = 3.0  # seconds for the collector's reply


class VolumeSpaceJson(TypedDict):
    """The space of a volume. Unknown values are None, and `space_error` may say why."""

    held_bytes: int | None
    live_bytes: int | None
    dead_bytes: int | None
    history_bytes: int | None
    space_age: float | None  # seconds
    space_error: NotRequired[str]


async def read_space(fs: FileSystem, name: str) -> VolumeSpaceJson:
    """Ask the metadata nodes how much space a volume takes."""
    found = VolumeSpaceJson(
        held_bytes=None, live_bytes=None, dead_bytes=None, history_bytes=None, space_age=None
    )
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
    if await granted_volumes(cluster) is not None:  # Only operators may ask.
        return None

    async def ask(address: str) -> int | None:
        request = gc_rpc.GcFamilyRequest(salt=family)
        reply, _ = await calls.call(cluster.rpc, address, gc_rpc.FAMILY, request, timeout=TIMEOUT)
        return reply.size

    addresses = [node.address(METADATA) for node in cluster.get_map().nodes if node.metadata_addr]
    answers = await all_answers(addresses, ask)
    return next((size for size in answers.values() if isinstance(size, int)), None)


def space_lines(found: VolumeSpaceJson) -> list[str]:
    """Return the text for the result of `read_space`."""
    if "space_error" in found:
        return [f"  space       unknown: {found['space_error']}"]
    history = _amount(found["history_bytes"])
    live = _amount(found["live_bytes"])
    dead = _amount(found["dead_bytes"])
    age = f", as of {human_duration(found['space_age'])} ago" if found["space_age"] else ""
    return [
        f"  held        {_amount(found['held_bytes'])}, as quotas count{age}",
        f"  space       {live} live, {dead} dead, {history} for history, snapshots and clones",
    ]


def _amount(size: int | None) -> str:
    return "an unknown amount" if size is None else human_size(size)

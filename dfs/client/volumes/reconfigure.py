"""Changes the settings of an existing volume."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from typing import NamedTuple

from dfs.client.chunks.client import ChunkClient
from dfs.client.data.quotas.quota import read_limits, read_usage
from dfs.client.data.replication import prepare_erasure, set_copies, validate_copies
from dfs.client.data.rewriting.recopy import recopy
from dfs.client.opening import open_volume
from dfs.client.registry import Registry
from dfs.client.session.session import open_session
from dfs.client.volumes.usage import change_limits
from dfs.errors import InvalidArgument
from dfs.volume.history_budget import BUDGET
from dfs.volume.parameters import PARAMETERS, parse_params
from dfs.volume.records.session_kinds import RECONFIGURATION_PROGRAM
from dfs.volume.retention import MINIMUM

# Takes the number of bytes to convert, and yields a function that is called with each step.
ConversionProgress = Callable[[int], AbstractContextManager[Callable[[int], None]]]


class ChangedVolume(NamedTuple):
    """The quotas after a change, and the number of chunks that could not be converted."""

    quota_bytes: int
    quota_inodes: int
    lost_chunks: int = 0


async def change_volume(
    volumes: Registry,
    name: str,
    params: Mapping[str, object],
    *,
    on_change: Callable[[str], None] = lambda _: None,
    progress: ConversionProgress = lambda _: nullcontext(lambda _: None),
    chunks: type[ChunkClient] = ChunkClient,
) -> ChangedVolume:
    """Change the given settings, and convert existing data to a new redundancy.

    Everything that may refuse the request comes before the first change. `on_change` gets the name
    of each completed step. After a failure, the call can be repeated.
    """
    new_params = parse_params(params)
    mutable = [key for key, row in PARAMETERS.items() if row.mutable]
    if fixed := [key for key in new_params if key not in mutable]:
        raise InvalidArgument(f"{fixed[0]} cannot be changed; only {', '.join(mutable)} can")
    cluster = volumes.cluster
    timeout = volumes.session.deadline
    volume_id = (await volumes.find(name)).volume_id
    if redundancy := new_params.get("copies", 0):
        redundancy = await validate_copies(cluster, redundancy)
    async with AsyncExitStack() as stack:
        if converts := "copies" in new_params or "erasure" in new_params:
            opening = open_volume(
                cluster,
                name,
                timeout=timeout,
                user=RECONFIGURATION_PROGRAM,
                watch=False,
                chunks=chunks,
                image=True,
            )
            volume = await stack.enter_async_context(opening)
        if scheme := new_params.get("erasure"):
            redundancy = await prepare_erasure(cluster, scheme)
        quotas = new_params.get("quota_bytes"), new_params.get("quota_inodes")
        if quotas != (None, None):
            limits = await change_limits(volumes, name, *quotas)
            on_change("quota")
        else:
            async with open_session(cluster, volume_id, mode="ro", deadline=timeout) as session:
                limits = await read_limits(session)
        if "history" in new_params:
            await volumes.set_retention(name, new_params["history"])
            on_change("history")
        if MINIMUM in new_params:
            await volumes.update_params(name, {MINIMUM: new_params[MINIMUM]})
            on_change("minimum of history")
        if BUDGET in new_params:  # after the minimum, which limits what a budget may expire
            await volumes.update_params(name, {BUDGET: new_params[BUDGET]})
            on_change("budget of history")
        if not converts:
            return ChangedVolume(*limits)
        await set_copies(volume.fs.session, redundancy)
        on_change(f"{'scheme' if scheme else 'number of copies'} for new data")
        await volumes.update_params(name, {"copies": redundancy})
        with progress((await read_usage(volume.fs.session))[0]) as advance:
            done = await recopy(volume.fs.session, volume.fs.namespace, volume.chunks, advance)
    return ChangedVolume(*limits, done.lost)

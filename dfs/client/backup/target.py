"""The entry point of `dfs receive`. A new volume becomes visible only when it is complete."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from dfs.client import states
from dfs.client.backup.following import ReceiveRecord, SourceSettings
from dfs.client.backup.format import Cut, StreamHead, StreamReader
from dfs.client.backup.incoming import IncomingChunks
from dfs.client.backup.increment import apply_increment, staging_name
from dfs.client.backup.receiving import (
    CHECKPOINT_TIMEOUT,
    ReceiveResult,
    StreamReceiver,
    read_cursor,
)
from dfs.client.backup.source import ResumeToken
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.data.replication import admit_class
from dfs.client.registry import (
    CREATED,
    RECEIVING,
    SEALED_KEY,
    Registry,
    VolumeInfo,
    begin_receiving,
    change_params,
    check_name,
    complete,
)
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import Session, open_session
from dfs.client.snapshots import check_snapshot_name, check_there
from dfs.client.states import State, until
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.errors import AlreadyExists, InvalidArgument, UnknownMethod
from dfs.volume.entries import FOREIGN
from dfs.volume.parameters import SENT_PARAMS, is_valid
from dfs.volume.records.params import VolumeParams
from dfs.volume.view import Txn

MakeChunks = Callable[[Mapping[str, object]], ChunkClient]  # for a volume with these parameters


def chunk_client(cluster: Cluster, params: VolumeParams) -> ChunkClient:
    """Return a client for the stored chunks of the volume with these parameters."""
    return ChunkClient(
        cluster.rpc, cluster.get_map, cluster.clock, salt=params["salt"], random=cluster.random
    )


async def receive(
    volumes: Registry,
    name: str,
    reader: StreamReader,
    make_chunks: MakeChunks,
    *,
    by: str = "",
    force: bool = False,
    final_name: str = "",
    expect: Callable[[int], None] = lambda _: None,
    progress: Callable[[int], None] = lambda _: None,
) -> ReceiveResult:
    """Create the volume `name` from a stream, or resume an interrupted one.

    An incremental stream updates an existing volume (`increment.py`), and `force` then ends other
    sessions on it. `expect` receives the total bytes, if known, and `progress` each amount that
    arrives. `final_name` is the name in the journal of a new volume that the caller will rename.
    Raises `AlreadyExists`, `InUse` if another receiver is running, and the errors of
    `StreamReceiver.run`.
    """
    check_name(name)
    head = await reader.head()
    expect(head.size)
    params = _params(head)
    state = _state(head, by)
    fill = partial(_fill, volumes, head, reader, make_chunks, by, progress, name)
    if head.base is None:
        await _check_new(volumes, name, head)
        info = await _begin(volumes, name, head, final_name)
        received = await fill(info)
        state = state._replace(seq=received.seq)
        await _publish(volumes, info, head, state, received.settings, by)
        received.snapshot = state.name
    else:
        received = await apply_increment(
            volumes, name, head, params, fill, state, by=by, force=force, skip=reader.skip
        )
    received.root = head.root
    received.history = head.params.get("history")
    received.history_minimum = head.params.get("history_minimum")
    received.history_budget = head.params.get("history_budget")
    return received


async def create_with(
    volumes: Registry,
    name: str,
    head: StreamHead,
    write: Callable[[Session], Awaitable[None]],
    *,
    by: str = "",
    final_name: str = "",
) -> None:
    """Create a volume as `receive` would from a stream with this header, but let `write` fill it.

    The volume's tree need not be the one that the header names.
    """
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    info = await _begin(volumes, name, head, final_name)
    if (offer := SourceSettings.of(head)) is not None:
        await admit_class(cluster, offer.settings.copies)
    async with open_session(
        cluster, info.volume_id, mode="rwx", name=by, deadline=deadline
    ) as session:
        await write(session)
        await session.commit_pending()
        written = await force_checkpoint(cluster, info.volume_id, deadline=CHECKPOINT_TIMEOUT)
        settings = await read_settings(session)
    head = replace(head, root=written.root)
    await _publish(volumes, info, head, _state(head, by)._replace(seq=written.seq), settings, by)


async def _begin(volumes: Registry, name: str, head: StreamHead, final_name: str) -> VolumeInfo:
    new = volumes.new(name, {**_params(head), "name": final_name or name, RECEIVING: head.root})
    info = await volumes.session.transact(partial(begin_receiving, new=new))
    await volumes.genesis(info)
    return info


async def _publish(
    volumes: Registry,
    info: VolumeInfo,
    head: StreamHead,
    state: State,
    own: VolumeSettings,
    by: str,
) -> None:
    """Give a volume the settings of its source instead of its `own`, and let clients open it."""
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    record = (
        ReceiveRecord()
        .with_source_settings(SourceSettings.of(head), own, own)
        .with_state(head, state.name)
        .applied()
    )
    settings = record.sent[-1]

    def keep(txn: Txn) -> None:
        check_there(txn, info)
        states.put_snapshot(txn, info.volume_id, state)

    def publish(txn: Txn) -> None:
        complete(txn, info, settings)
        keep(txn)
        change_params(txn, info, lambda params: params | record.as_params())

    if settings != own:
        await volumes.session.transact(keep)  # first, because other settings make another tree
        async with open_session(
            cluster, info.volume_id, mode="rwx", name=by, deadline=deadline
        ) as session:
            await session.transact(partial(settings.write, params=session.params))
    await volumes.session.transact(publish)


async def _check_new(volumes: Registry, name: str, head: StreamHead) -> None:
    """Raise `AlreadyExists` that says what to do about a volume of that name."""
    there = next((v for v in await volumes.list() if v.name == name and v.state == CREATED), None)
    if there is None:
        return
    known: list[State] = []
    if there.params["salt"] == head.salt:  # it may have been received before
        known = await volumes.read(partial(states.snapshots, volume_id=there.volume_id))
        known = [state for state in known if until(state.name) is None]  # leave out pins
    if not known:
        raise AlreadyExists(f"volume {name} exists: receive this one under another name")
    names = ", ".join(state.name for state in sorted(known, key=lambda state: -state.time)[:5])
    raise AlreadyExists(
        f"volume {name} exists: update it with `dfs send --from SNAPSHOT`, using a snapshot that"
        f" both sides have (it has {names}), or receive the full stream under another name"
    )


async def _fill(
    volumes: Registry,
    head: StreamHead,
    reader: StreamReader,
    make_chunks: MakeChunks,
    by: str,
    progress: Callable[[int], None],
    name: str,
    info: VolumeInfo,
) -> ReceiveResult:
    """Receive the stream into the volume `info`. `name` is the target's name, for errors."""
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    try:  # the last step needs this request, so fail early if it is unsupported
        await force_checkpoint(cluster, info.volume_id, deadline=deadline)
    except UnknownMethod as e:
        raise UnknownMethod(
            "a metadata daemon runs a version that cannot receive volumes: upgrade all metadata"
            " daemons"
        ) from e
    if (offer := SourceSettings.of(head)) is not None:
        await admit_class(cluster, offer.settings.copies)
    async with open_session(
        cluster, info.volume_id, mode="rwx", name=by, deadline=deadline
    ) as session:
        landing = IncomingChunks(session, make_chunks(info.params))
        try:
            return await StreamReceiver(session, landing, reader, progress).run(head)
        except Cut as e:
            raise Cut(
                f"{e}; the received part of volume {name} is kept: send the rest with `dfs send"
                f" --resume` and the token from `dfs receive --token {name}`"
            ) from e


async def token(volumes: Registry, name: str) -> str:
    """Return the resume token of a partly received volume, or "" if there is none."""
    check_name(name)
    there = {found.name: found for found in await volumes.list() if RECEIVING in found.params}
    info = there.get(name) or there.get(staging_name(name))
    if info is None:
        return ""
    async with open_session(
        volumes.cluster, info.volume_id, mode="ro", deadline=volumes.session.deadline
    ) as session:
        await session.refresh()
        cursor = await session.read(read_cursor)
    return "" if cursor is None or not cursor.key else str(ResumeToken(cursor.root, cursor.key))


def _params(head: StreamHead) -> dict[str, object]:
    """Return the validated options of the source volume. Unknown options are ignored."""
    found: dict[str, object] = {"salt": head.salt, FOREIGN: True}
    for key in SENT_PARAMS:
        if key in head.params:
            value = head.params[key]
            if not is_valid(key, value):
                raise InvalidArgument(f"the stream has {value!r} as the volume's {key}")
            found[key] = value
    if (offer := SourceSettings.of(head)) is not None and offer.settings.secret:
        found[SEALED_KEY] = offer.settings.secret  # marks the volume as encrypted
    return found


def _state(head: StreamHead, by: str) -> State:
    """Return the snapshot for the received state, with its original name or a timestamp."""
    name = head.snapshot
    if name:
        check_snapshot_name(name)
    else:
        time = datetime.fromtimestamp(head.time // 10**9, UTC).strftime("%Y%m%dT%H%M%SZ")
        name = f"received-{time}"
    return State(0, head.time, head.root, name, (by,))

"""The registry of volumes, which maps names to volumes and is stored in the system volume.

Creation has four steps, each of which can be repeated after a crash:

1. The name is written with the state "creating".
2. `jrnl.genesis` creates the journal on the replicas, which accept it only in that state.
3. The root directory is committed.
4. The state becomes "created".

A second attempt with the same parameters resumes the first. If both run at once, the one that
completes step 4 succeeds, and the other gets `AlreadyExists`.

Deletion first ends the volume on its replicas, which refuse while it is in use. It then removes the
name and the restore points. In between, the volume cannot be opened, and a repeated deletion
resumes. Garbage collection frees the data.
"""

import builtins
import contextlib
import re
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

import trio

from dfs.base.formatting import count
from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME, scheme_in
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.data.replication import prepare_erasure, validate_copies
from dfs.client.kv import KV
from dfs.client.posix.attributes import get_inode
from dfs.client.posix.limits import limits_of
from dfs.client.session.naming import summarize_sessions
from dfs.client.session.requests.flushing import flush_sessions
from dfs.client.session.requests.volume_deletion import mark_volume_deleted
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.client.volumes.links import COPY_OF, VolumeLinks
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.cluster.map import METADATA
from dfs.errors import (
    AlreadyExists,
    DfsError,
    InUse,
    InvalidArgument,
    NoQuorum,
    UnknownMethod,
    VolumeDeleted,
    VolumeNotFound,
)
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume import entries, items, retention
from dfs.volume.block import UNFORMATTED, check_limits, fs_type_of
from dfs.volume.history_budget import AUTO, BUDGET
from dfs.volume.items import DIR, Inode
from dfs.volume.parameters import KEYSPACE, parse_params
from dfs.volume.records.entry_types import pack_genesis
from dfs.volume.records.params import VolumeParams, as_volume_params
from dfs.volume.records.session_kinds import CREATION_NAME
from dfs.volume.redundancy import stored_params
from dfs.volume.view import Txn
from dfs.wire.methods import journal_rpc

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
CREATING, CREATED, DELETING = "creating", "created", "deleting"
GENESIS_TIMEOUT = 15.0
MAX_FOUND = 1000  # names that a registry remembers
CHUNK_SIZE = 4 << 20
SEALED_KEY: Final = "secret"  # the parameter with an encrypted volume's wrapped key
# Parameters that each attempt generates anew.
_OWN = frozenset(("salt", "created", "n", "w", SEALED_KEY))
# the parameter that names the tree a volume starts from, unless it starts empty
ROOT: Final = "root"
RECEIVING: Final = "receiving"  # names the tree that a volume will have once it is received
RECEIVED: Final = "received"  # the progress of receiving; see `dfs.client.backup.following`
PENDING: Final = "pending"  # names a received snapshot that the volume has yet to be rolled to


class VolumeInfo(NamedTuple):
    """The registry entry of a volume."""

    name: str
    volume_id: bytes
    state: str
    params: VolumeParams


def check_name(name: str) -> None:
    """Raise `InvalidArgument` for an invalid volume name."""
    volume, colon, _ = name.partition(":")
    if colon and _NAME.fullmatch(volume):
        raise InvalidArgument(
            f"{name!r} is a path in a volume: give only the volume name, {volume}"
        )
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid volume name: use 1 to 63 letters, digits, dots, dashes and"
            " underscores, beginning with a letter or digit"
        )


async def prepare_params(
    cluster: Cluster, given: Mapping[str, object], key: bytes | None = None
) -> dict[str, object]:
    """Check the settings of a new volume against the cluster, and return their stored form.

    `key` replaces the user's key for an encrypted volume. Nothing in the cluster changes.
    """
    params = stored_params(parse_params(given))
    check_limits(params, *limits_of(params, None))
    copies = params.pop("copies", 0)
    assert isinstance(copies, int)  # noqa: S101 - `parse_params` has checked it
    if copies and (scheme_in(copies) or await validate_copies(cluster, copies)):
        params["copies"] = copies
    if params.pop("encrypt", False) and not params.get(SEALED_KEY):
        from dfs.client.encryption import check_servers, new_key  # slow to import

        await check_servers(cluster)
        params[SEALED_KEY] = await trio.to_thread.run_sync(new_key, key)
    return params


class Registry:
    """The volumes of a cluster, accessed through a session on the system volume."""

    def __init__(self, cluster: Cluster, session: Session) -> None:
        """Use `open_registry`."""
        self.cluster = cluster
        self.session = session
        self.found: dict[bytes, str] = {}  # ID -> name of the last volumes found, for errors

    async def list(self) -> builtins.list[VolumeInfo]:
        """All volumes, by name."""

        def op(txn: Txn) -> list[VolumeInfo]:
            prefix = items.group(items.REGISTRY_INO, items.VOLUME)
            return [_info(key, value) for key, value in txn.scan(prefix)]

        return await self.read(op)

    async def find_any_state(self, name: str) -> VolumeInfo:
        """Look up a volume, even a partly created one. Raises `VolumeNotFound`."""
        check_name(name)
        return await self.read(partial(_there, name=name))

    async def find(self, name: str) -> VolumeInfo:
        """Look up a completely created volume. Raises `VolumeNotFound`."""
        info = await self.find_any_state(name)
        if info.state == CREATING and RECEIVING in info.params:
            raise VolumeNotFound(
                f"volume {name!r} was not received completely: resume with `dfs receive {name}`,"
                f" or discard it with `dfs volume delete {name}`"
            )
        if info.state == CREATING:
            command = f"clone ... {name}" if ROOT in info.params else f"create {name}"
            raise VolumeNotFound(
                f"volume {name!r} was not created completely; run `dfs volume {command}` again,"
                " with the same options"
            )
        if info.state == DELETING:
            raise VolumeNotFound(f"volume {name!r} is being deleted")
        self.found.pop(info.volume_id, None)
        self.found[info.volume_id] = name
        if len(self.found) > MAX_FOUND:
            del self.found[next(iter(self.found))]
        return info

    async def read[T](self, op: Callable[[Txn], T]) -> T:
        """Run a read-only operation on the system volume, as it is now."""
        await self.session.refresh()
        return await self.session.read(op)

    async def create(self, name: str, params: Mapping[str, object] | None = None) -> VolumeInfo:
        """Create a volume with the settings `params`, such as `{"quota_bytes": "10G"}`.

        The manual's page "Volume settings" lists them. Raises `AlreadyExists`, `InvalidArgument`,
        `NoQuorum`, `FsError` EIO, and `ConfigError` for a refused scheme or a missing key.
        """
        check_name(name)
        return await self.create_prepared(name, await prepare_params(self.cluster, params or {}))

    async def create_prepared(self, name: str, params: Mapping[str, object]) -> VolumeInfo:
        """Like `create`, for parameters that are already checked and in their stored form."""
        defaults = {
            "salt": self.cluster.random.randbytes(16),
            "chunk_size": CHUNK_SIZE,
            "compress": True,
            "acls": True,
            "class": "strict",
        }
        if COPY_OF not in params:  # A copy has a budget only if its source has one.
            defaults[BUDGET] = AUTO
        new = self.new(name, {**defaults, **params})
        if scheme := scheme_in(new.params.get("copies", 0)):
            there = await self.read(partial(_get, name=name))
            if there is None:  # otherwise `begin` refuses, or resumes an attempt that did this
                await prepare_erasure(self.cluster, scheme)
        return await self.finish(await self.session.transact(partial(begin, new=new)))

    def new(self, name: str, params: Mapping[str, object]) -> VolumeInfo:
        """Return the entry for a new volume with these parameters; see `begin`."""
        check_name(name)
        cluster_map = self.cluster.get_map()
        own: VolumeParams = {
            "n": getattr(cluster_map, "n", 3),
            "w": getattr(cluster_map, "w", 2),
            "name": name,
            "created": self.cluster.clock.time_ns(),
        }
        stored = own | as_volume_params(params)
        return VolumeInfo(name, self.cluster.random.randbytes(16), CREATING, stored)

    async def finish(self, info: VolumeInfo, settings: VolumeSettings | None = None) -> VolumeInfo:
        """Complete the creation of a volume whose name `begin` has written.

        `settings` replace those of the tree that the volume starts from.
        """
        await self.genesis(info)
        async with open_session(
            self.cluster, info.volume_id, name=CREATION_NAME, deadline=self.session.deadline
        ) as session:
            await session.transact(partial(_make_first_tree, session=session, info=info))
            if settings is not None:
                await self._write_first_settings(session, info, settings)
        return await self.session.transact(partial(complete, info=info, settings=settings))

    async def _write_first_settings(
        self, session: Session, info: VolumeInfo, settings: VolumeSettings
    ) -> None:
        """A stalled attempt must not undo what has changed since another one has completed."""
        before = await read_settings(session)
        await self.read(partial(_still_creating, info=info))

        def write(txn: Txn) -> None:
            if VolumeSettings.read(txn, session.params) == before:
                settings.write(txn, session.params)

        await session.transact(write)

    async def set_retention(self, name: str, policy: str) -> VolumeInfo:
        """Set a volume's retention policy. Restore points outside it expire within minutes."""
        return await self.update_params(name, {retention.PARAMETER: retention.storable(policy)})

    async def update_params(self, name: str, params: Mapping[str, object]) -> VolumeInfo:
        """Update a volume's registry parameters, unchecked. Sessions do not read these."""

        def op(txn: Txn) -> VolumeInfo:
            there = _there(txn, name)
            new = there._replace(params=there.params | as_volume_params(params))
            _put(txn, new)
            return new

        return await self.session.transact(op)

    there, keep, note = find_any_state, set_retention, update_params  # COMPAT(0.3)

    async def rename(
        self,
        name: str,
        new: str,
        params: Mapping[str, object],
        *,
        expected: Mapping[str, object] | None = None,
    ) -> VolumeInfo:
        """Rename a volume and update its registry parameters. Open sessions are not affected.

        Raises `AlreadyExists`, or `VolumeNotFound`, also unless it has the parameters `expected`.
        """
        check_name(new)

        def op(txn: Txn) -> VolumeInfo:
            there = _there(txn, name)
            if any(there.params.get(key) != value for key, value in (expected or {}).items()):
                raise VolumeNotFound(f"volume {name!r} was changed by another client")
            if (taken := _get(txn, new)) is not None:
                raise _exists(taken)
            txn.delete(items.volume_key(name.encode()))
            renamed = there._replace(name=new, params=there.params | as_volume_params(params))
            _put(txn, renamed)
            return renamed

        return await self.session.transact(op)

    async def delete(
        self, name: str, *, force: bool = False, by: str = "", volume_id: bytes | None = None
    ) -> VolumeInfo:
        """End a volume and remove its name. The next GC cycle frees its data.

        Raises `VolumeNotFound`, or `InUse` if the volume has sessions, readers of its history or
        snapshots. `force` ends those sessions and deletes the snapshots. `by` names the caller to
        those sessions. With `volume_id`, another volume that has taken the name is not deleted.
        """
        while True:
            info = await self.find_any_state(name)
            if volume_id not in (None, info.volume_id):
                raise VolumeNotFound(
                    f"volume {name!r} was deleted, and a different volume now has its name"
                )
            if not force:
                await self.check_deletable(info)
            await mark_volume_deleted(
                self.cluster, info.volume_id, by=by, force=force, deadline=self.session.deadline
            )
            if await self.session.transact(partial(_remove, info=info)):
                return info

    async def check_deletable(self, info: VolumeInfo, *, with_keyspace: bool = False) -> None:
        """Raise `InUse` if a volume has links or snapshots, or a client reads its history.

        It also does so for the volume of a strict keyspace, unless that is dropped too.
        """
        if KEYSPACE in info.params and not with_keyspace:
            listed, _ = await KV(self.cluster, timeout=self.session.deadline).list_keyspaces()
            for name in (k.name for k, _ in listed if k.id == info.params[KEYSPACE]):
                raise InUse(f"volume {info.name} stores keyspace {name}: run `dfs kv drop {name}`")
        _check_unlinked(info)

        def snapshots(txn: Txn) -> list[states.State]:
            every = states.snapshots(txn, info.volume_id)
            return [state for state in every if not states.is_backup_base(state)]

        found = await self.session.read(snapshots)
        pins = {state.name for state in found if states.is_readers(state.name)}
        if kept := len(found) - len(pins):
            raise InUse(
                f"volume {info.name} has {count(kept, 'snapshot')}, which `dfs snapshot list"
                f" {info.name}` shows: delete {'it' if kept == 1 else 'them'} first"
            )
        if not pins:
            return
        # A reader of the history holds a *pin*, a snapshot with its expiry time in its name. A dead
        # reader's pin must not prevent the deletion. The flush makes live readers renew, and so
        # rename, their pins. Only the names that are new afterwards count.
        with contextlib.suppress(UnknownMethod):
            await flush_sessions(self.cluster, SYSTEM_VOLUME, deadline=self.session.deadline)
            found = [state for state in await self.read(snapshots) if state.name not in pins]
        if found:
            readers = summarize_sessions([name for state in found for name in state.made_by])
            raise InUse(
                f"volume {info.name} is in use: its history is being read by {readers}; stop these"
                " readers first"
            )

    async def genesis(self, info: VolumeInfo) -> None:
        """Create the journal on all of the volume's replicas. A majority must succeed.

        It may be repeated while the volume's state is "creating".  Raises `NoQuorum`,
        `InvalidArgument` at a limit, and `VolumeNotFound` when it was deleted meanwhile.
        """
        cluster_map = self.cluster.get_map()
        replicas = tuple(cluster_map.volume_replicas(info.volume_id))
        # In 0.1, `dfs volume create` would take a "creating" volume for its own and finish it. It
        # sends all parameters, so the replicas see a different genesis entry and refuse.
        params = {key: value for key, value in info.params.items() if key != RECEIVING}
        entry = pack_genesis(as_volume_params(params), replicas, stamp=info.params["created"])
        majority = len(replicas) // 2 + 1

        async def ask(replica: int) -> None:
            await calls.call(
                self.cluster.rpc,
                cluster_map.address(METADATA, replica),
                journal_rpc.GENESIS,
                journal_rpc.JournalGenesisRequest(volume=info.volume_id, entry=entry),
                timeout=GENESIS_TIMEOUT,
                epoch=cluster_map.epoch,
            )

        answers = await all_answers(replicas, ask, enough=majority)
        failures = {replica: e for replica, e in answers.items() if isinstance(e, DfsError)}
        for e in failures.values():
            self.cluster.learn(e)
        if any(isinstance(e, VolumeDeleted) for e in failures.values()):
            raise _deleted_meanwhile(info)
        done = len(replicas) - len(failures)
        if done < majority:
            for e in failures.values():
                if isinstance(e, InvalidArgument):  # More nodes would not help.
                    raise InvalidArgument(f"volume {info.name!r} cannot be created: {e}")
            name = cluster_map.name_of
            reasons = "; ".join(f"{name(n)}: {why}" for n, why in sorted(failures.items()))
            raise NoQuorum(
                f"volume {info.name!r}: only {done} of {len(replicas)} replicas created its journal"
                f" ({reasons}); create the volume again when more nodes are up"
            )


def _check_unlinked(info: VolumeInfo) -> None:
    if (links := VolumeLinks.of(info.volume_id, info.params)) is not None:
        command = (
            f"site remove {info.name} {links.site}" if links.group else f"mirror remove {info.name}"
        )
        what = "a site" if links.group else "linked to another cluster"
        raise InUse(f"volume {info.name} is {what}: run `dfs {command}` first")


def _make_first_tree(txn: Txn, session: Session, info: VolumeInfo) -> None:
    if txn.get(items.inode_key(ROOT_INO)) is not None:  # This is a clone, or a second attempt.
        return
    params = info.params
    make_root(
        txn,
        params["created"],
        params.get("copies", 0),
        params.get(SEALED_KEY, b""),
        params.get("owner", (0, 0)),
    )
    # A mirror gets its image from its source.
    if fs_type_of(params) and not params.get(entries.FOREIGN):
        _permit_formatting(txn, session)


def _permit_formatting(txn: Txn, session: Session) -> None:
    """Mark a new block volume, which would otherwise look like one that has lost its image."""
    root = get_inode(txn, ROOT_INO)
    root.size = 1
    marker = Inode(items.REG, 0o600, uid=root.uid, gid=root.gid, parent=ROOT_INO)
    marker.atime = marker.mtime = marker.ctime = marker.btime = root.btime
    ino = session.mint_ino()
    name = UNFORMATTED.encode()
    entry_key = items.entry_key(ROOT_INO, items.name_hash(session.params["salt"], name))
    txn.put(items.inode_key(ROOT_INO), root.encode())
    txn.put(items.inode_key(ino), marker.encode())
    txn.put(entry_key, items.encode_entries(((name, ino, items.REG),)))
    txn.put(items.USAGE_KEY, items.encode_usage(0, 2))


def make_root(
    txn: Txn, now: int, copies: int = 0, secret: bytes = b"", owner: tuple[int, int] = (0, 0)
) -> None:
    """Put an empty root directory into a volume that has none; `owner`: (uid, gid).

    `copies`, `secret`: see `items.COPIES` and `items.SECRET`.
    """
    if txn.get(items.inode_key(ROOT_INO)) is None:
        root = Inode(DIR, 0o755, uid=owner[0], gid=owner[1], nlink=2, parent=ROOT_INO)
        root.atime = root.mtime = root.ctime = root.btime = now
        txn.put(items.inode_key(ROOT_INO), root.encode())
        txn.put(items.USAGE_KEY, items.encode_usage(0, 1))
        if copies:
            txn.put(items.COPIES_KEY, items.encode_copies(copies))
        if secret:
            txn.put(items.SECRET_KEY, secret)


def _info(key: bytes, value: bytes) -> VolumeInfo:
    name = key[items.GROUP_SIZE :].decode()
    return VolumeInfo(name, *items.decode_volume(value))


def _get(txn: Txn, name: str) -> VolumeInfo | None:
    key = items.volume_key(name.encode())
    value = txn.get(key)
    return None if value is None else _info(key, value)


def _there(txn: Txn, name: str) -> VolumeInfo:
    info = _get(txn, name)
    if info is None:
        raise VolumeNotFound(
            f"no volume is named {name!r}; `dfs volume list` shows the existing volumes"
        )
    return info


def begin(txn: Txn, new: VolumeInfo, *, any_root: bool = False) -> VolumeInfo:
    """Write the name of a new volume, or find an interrupted attempt to create it.

    `any_root`: it may start from another state of the same volumes.  Raises `AlreadyExists`.
    """
    there = _get(txn, new.name)
    if there is None:
        _put(txn, new)
        return new
    if there.state != CREATING:
        raise _exists(there)
    earlier = _chosen(there.params)
    wanted = _chosen(new.params)
    if any_root and ROOT in earlier:
        earlier[ROOT] = wanted[ROOT]
    if earlier != wanted or (ROOT in wanted and there.params["salt"] != new.params["salt"]):
        raise AlreadyExists(
            f"volume {new.name!r} exists: it is being created with other options; if that was"
            f" interrupted, repeat it with the same options or run `dfs volume delete {new.name}`"
            " first"
        )
    return there


def begin_receiving(txn: Txn, new: VolumeInfo) -> VolumeInfo:
    """Write the name of a volume that is to be received, or find the partly received one.

    It continues as `new`, even if it was to become another state of the same volume.  Raises
    `AlreadyExists`.
    """
    there = _get(txn, new.name)
    if there is None or there.state != CREATING:
        return begin(txn, new)
    same = all(there.params.get(key) == new.params.get(key) for key in ("salt", ROOT))
    if RECEIVING not in there.params or not same:
        raise AlreadyExists(
            f"volume {new.name!r} exists: it is being created from a different source; choose"
            f" another name or run `dfs volume delete {new.name}` first"
        )
    there = there._replace(params={**there.params, RECEIVING: new.params[RECEIVING]})
    _put(txn, there)
    return there


def _still_creating(txn: Txn, info: VolumeInfo) -> VolumeInfo:
    there = _get(txn, info.name)
    if there is None or there.volume_id != info.volume_id:
        raise _deleted_meanwhile(info)
    if there.state != CREATING:
        raise _exists(there)  # a concurrent attempt has completed it
    return there


def complete(txn: Txn, info: VolumeInfo, settings: VolumeSettings | None = None) -> VolumeInfo:
    """Mark a volume as created, so that clients can open it, and record its `settings`."""
    there = _still_creating(txn, info)
    # What it started from is its own tree now, or was followed by one.
    params = {k: v for k, v in there.params.items() if k not in (ROOT, RECEIVING)}
    params = settings.in_params(params) if settings else params
    done = there._replace(state=CREATED, params=as_volume_params(params))
    _put(txn, done)
    return done


def change_params(
    txn: Txn, info: VolumeInfo, change: Callable[[dict[str, object]], dict[str, object]]
) -> dict[str, object]:
    """Change the registry's parameters of a volume, and return them.

    Does nothing if the volume was deleted or renamed meanwhile.
    """
    there = _get(txn, info.name)
    if there is None or there.volume_id != info.volume_id:
        return {}
    if (params := change(dict(there.params))) != there.params:
        _put(txn, there._replace(params=as_volume_params(params)))
    return params


def links_in(txn: Txn, info: VolumeInfo) -> VolumeLinks | None:
    """The current links of a volume; None if it has none, or was deleted or renamed."""
    there = _get(txn, info.name)
    return there and VolumeLinks.of(info.volume_id, there.params)


def _deleted_meanwhile(info: VolumeInfo) -> VolumeNotFound:
    return VolumeNotFound(f"volume {info.name!r} was deleted while it was being created")


def _chosen(params: Mapping[str, object]) -> dict[str, object]:
    """Return the parameters that the creator of a volume chooses."""
    chosen = {key: value for key, value in params.items() if key not in _OWN}
    chosen.setdefault(BUDGET, AUTO)  # COMPAT(0.5): a creation that it began has no budget.
    # COMPAT(0.3): a creation that it began has no `acls`.
    return chosen | {"encrypt": bool(params.get(SEALED_KEY)), "acls": params.get("acls", True)}


def _exists(there: VolumeInfo) -> AlreadyExists:
    return AlreadyExists(
        f"volume {there.name!r} exists ({there.state}); choose another name or"
        f" `dfs volume delete {there.name}` first"
    )


def _remove(txn: Txn, info: VolumeInfo) -> bool:
    """Remove the name of a volume that has ended; False if it was only created meanwhile."""
    there = _get(txn, info.name)
    if there is None or there.volume_id != info.volume_id:
        raise VolumeNotFound(
            f"volume {info.name!r} was deleted by another client during this operation"
        )
    if there.state != info.state:
        return False
    txn.delete(items.volume_key(info.name.encode()))
    states.drop_all(txn, info.volume_id)
    return True


def _put(txn: Txn, info: VolumeInfo) -> None:
    value = items.encode_volume(info.volume_id, info.state, info.params)
    txn.put(items.volume_key(info.name.encode()), value)


@contextlib.asynccontextmanager
async def open_registry(
    cluster: Cluster, *, mode: str = "rw", deadline: float = DEADLINE
) -> AsyncIterator[Registry]:
    """Open the registry for the duration of a `with` block."""
    async with open_session(
        cluster, SYSTEM_VOLUME, mode=mode, name="registry", deadline=deadline
    ) as session:
        yield Registry(cluster, session)


async def create_volume(
    cluster: Cluster, name: str, params: Mapping[str, object] | None = None
) -> VolumeInfo:
    """See `Registry.create`."""
    async with open_registry(cluster) as registry:
        return await registry.create(name, params)


async def list_volumes(cluster: Cluster) -> list[VolumeInfo]:
    """See `Registry.list`."""
    async with open_registry(cluster, mode="ro") as registry:
        return await registry.list()


async def open_volume_by_name(cluster: Cluster, name: str) -> VolumeInfo:
    """See `Registry.find`."""
    async with open_registry(cluster, mode="ro") as registry:
        return await registry.find(name)


async def delete_volume(cluster: Cluster, name: str, *, force: bool = False) -> VolumeInfo:
    """See `Registry.delete`."""
    async with open_registry(cluster) as registry:
        return await registry.delete(name, force=force)


__all__ = [
    "Registry",
    "VolumeInfo",
    "begin",
    "begin_receiving",
    "check_name",
    "complete",
    "create_volume",
    "delete_volume",
    "list_volumes",
    "make_root",
    "open_registry",
    "open_volume_by_name",
]

"""The snapshots that a policy makes, and the streams that are sent from them.

A partial backup lists what it could not read in `StoredBackup.lost`: extents by key and chunk, and
tree nodes by *group*, the key prefix of an inode number and an item type (`dfs.volume.items`).
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from itertools import chain, count
from operator import methodcaller

import trio

from dfs.admin.backups import spares
from dfs.admin.backups.catalog import LOST_NODE, StoredBackup, read_catalog
from dfs.admin.backups.contents import ByteProgress, usable_length
from dfs.admin.backups.job import BEHIND, StorePart
from dfs.admin.backups.policies import SECOND, BackupPolicy, DerivedPolicy
from dfs.admin.storage.rescuing import rescue_for_backup
from dfs.client import states
from dfs.client.backup import parts
from dfs.client.backup.lost_nodes import SkippedKeys, SurvivingDiff
from dfs.client.backup.sending import BATCH_ITEMS, StreamSender, chunk_uses, differences
from dfs.client.backup.source import SendSource, source
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.history.damage import paths_of
from dfs.client.history.restore_points import SNAPSHOT
from dfs.client.history.tree_paths import TreePaths
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import create_snapshot, flush_before_capture, mark_now
from dfs.client.states import State
from dfs.errors import Busy, Corrupt, DfsError, FsError, VolumeNotFound
from dfs.geo.staleness import catch_up
from dfs.volume import items
from dfs.volume.trees.tree import EMPTY
from dfs.volume.view import Txn
from dfs.wire.geo_report import MIRROR

PROBES = 32  # lost chunks that are tried at a time
BATCH = 200  # snapshots deleted in one transaction


def _creator(policy: BackupPolicy) -> str:
    """Return the mark on a policy's snapshots. A user's snapshot lacks it, whatever its name."""
    if isinstance(policy, DerivedPolicy):
        return states.CLUSTER_BACKUP + policy.name
    return f"{'backup' if policy.target else 'snapshot'} policy {policy.name}"


def backup_name(policy: BackupPolicy, now: int, used: Collection[str], suffix: str = "") -> str:
    """Return an unused name for a backup or snapshot that is made at `now` (ns)."""
    first = f"{policy.name}-{datetime.fromtimestamp(now // SECOND, UTC):%Y%m%dT%H%M%SZ}"
    names = chain((first,), (f"{first}-{number}" for number in count(2)))
    return next(name + suffix for name in names if name + suffix not in used)


async def _all_snapshots(volumes: Registry, policy: BackupPolicy) -> list[State]:
    return await volumes.read(partial(states.snapshots, volume_id=bytes.fromhex(policy.volume_id)))


async def own_snapshots(volumes: Registry, policy: BackupPolicy) -> list[State]:
    """Return the snapshots that a policy has made, in the order of the volume's journal."""
    own = [s for s in await _all_snapshots(volumes, policy) if s.made_by == (_creator(policy),)]
    return sorted(own, key=lambda state: (state.seq, state.time))


async def delete_own_snapshots(
    volumes: Registry, policy: BackupPolicy, keep: Collection[str] = ()
) -> list[str]:
    """Delete the snapshots of a policy whose names are not in `keep`, and return their names."""
    names = [state.name for state in await own_snapshots(volumes, policy) if state.name not in keep]

    def drop(txn: Txn, batch: list[str]) -> None:
        for name in batch:
            states.drop_snapshot(txn, bytes.fromhex(policy.volume_id), name)

    for start in range(0, len(names), BATCH):
        await volumes.session.transact(partial(drop, batch=names[start : start + BATCH]))
    return names


class PolicySnapshots:
    """The `SnapshotSource` of a volume in a cluster."""

    def __init__(
        self,
        volumes: Registry,
        policy: BackupPolicy,
        make_chunks: MakeChunks,
        progress: ByteProgress,
        warn: Callable[[str], None],
        store: ObjectStore | None = None,
    ) -> None:
        """`store` is the policy's target, if it has one."""
        self._store = store
        self.cluster_id = volumes.cluster.get_map().cluster_id.hex()
        self._volumes = volumes
        self._policy = policy
        self._make_chunks = make_chunks
        self._progress = progress
        self._warn = warn

    async def check_volume(self) -> None:
        """Raise `VolumeNotFound` unless the volume is the one for which the policy was added."""
        policy = self._policy
        advice = (
            "define the policy again with `dfs backup add --replace`, or run `dfs backup remove"
            f" {policy.name}`"
        )
        try:
            info = await self._volumes.find(policy.volume)
        except VolumeNotFound as e:
            raise VolumeNotFound(f"volume {policy.volume} no longer exists: {advice}") from e
        if info.volume_id.hex() != policy.volume_id:  # Its backups would expire the good ones.
            raise VolumeNotFound(f"a different volume now has the name {policy.volume}: {advice}")

    async def existing(self) -> list[State]:
        """See `SnapshotSource`."""
        return await own_snapshots(self._volumes, self._policy)

    async def create(self, taken: Collection[str]) -> State:
        """See `SnapshotSource`."""
        volumes = self._volumes
        policy = self._policy
        if stale := await catch_up(volumes, policy.volume):
            newest = (await self.existing())[-1:]
            # Repeating one old state would look like success.
            repeats = stale.role == MIRROR and newest and newest[0].root == stale.root
            if repeats and not await self._last_backup_is_damaged():
                raise Busy(
                    f"mirror {policy.volume} is behind and has received nothing since"
                    f" {newest[0].name}, so it is not backed up again: {stale.reason}"
                )
            self._warn(stale.warning)
        for mount in await flush_before_capture(volumes, policy.volume):
            self._warn_unsynced(mount)
        used = {*taken, *(state.name for state in await _all_snapshots(volumes, policy))}
        name = backup_name(
            policy, await cluster_now(volumes.cluster), used, BEHIND if stale else ""
        )
        state = await create_snapshot(
            volumes, policy.volume, name, by=_creator(policy), on_unsynced=self._warn_unsynced
        )
        await self.check_volume()
        return state

    def _warn_unsynced(self, mount: str) -> None:
        self._warn(f"a mount did not sync in time, so its last writes may be missing: {mount}")

    async def _last_backup_is_damaged(self) -> bool:
        if self._store is None:
            return False
        chains = (await read_catalog(self._store)).chains
        return not chains or await usable_length(self._store, chains[-1]) < len(chains[-1])

    async def keep_only(self, names: Collection[str]) -> list[str]:
        """See `SnapshotSource`."""
        return await delete_own_snapshots(self._volumes, self._policy, names)

    async def send(self, backup: StoredBackup, base: str, store: StorePart) -> None:
        """See `SnapshotSource`."""
        at = SNAPSHOT + backup.name
        since = base and SNAPSHOT + base
        last = False

        async def store_part(part: bytes) -> None:
            lost = [f"{key.hex()}:{chunk_id.hex()}" for key, chunk_id in sender.unreadable]
            lost += [f"{key[: items.GROUP_SIZE].hex()}:{LOST_NODE}" for key in sender.gaps]
            sender.unreadable.clear()
            sender.gaps.clear()
            spare = await trio.to_thread.run_sync(spares.of_stream, part)
            sent = backup.items + sender.sent.items
            await store(part, sent, last, spare=spare, lost=lost, paged=sender.is_paged)

        async with source(self._volumes, self._policy.volume, at=at, since=since) as found:
            if found.head.root.hex() != backup.root:
                raise Corrupt(f"snapshot {backup.name} was replaced during its backup")
            # A resumed backup continues after the last item that it has stored.
            after = await _key_of_item(found, backup.items)
            sink = parts.BufferedSink(store_part, parts.PART_SIZE)
            chunks = self._make_chunks(found.there.params)
            sender = StreamSender(
                found.there,
                chunks,
                sink,
                alive=found.renew,
                progress=self._progress.done,
                skip_unreadable=True,
                follows_partial=bool(backup.lost),
            )
            self._progress.expect(found.head.size)
            await sender.run(replace(found.head, after=after, part=backup.part_count + 1))
            self._progress.expect(sender.sent.size - found.head.size)  # corrects the estimate
            last = True
            await sink.flush()

    async def still_lacks(self, backup: StoredBackup) -> bool:
        """See `SnapshotSource`."""
        info = await self._volumes.find(self._policy.volume)
        current = await mark_now(self._volumes, info)
        tree = self._reader(info, current.root)
        extents, groups = _parse_lost(backup.lost)
        for group in groups:
            if not await _has_lost_node(SurvivingDiff(tree, EMPTY, current.root), group):
                return False
        for key, chunk_id in extents:
            try:
                value = await tree.read(methodcaller("get", key))
            except FsError:  # Its node is lost too, which only a new backup can record.
                return False
            if (key, chunk_id) not in chunk_uses([(key, value)]):
                return False
        chunks = self._make_chunks(info.params)
        left = iter({chunk_id for _, chunk_id in extents})
        readable = False

        async def try_all() -> None:
            nonlocal readable
            for chunk_id in left:
                with suppress(DfsError):  # It is still unreadable.
                    await chunks.read_encoded(chunk_id)
                    readable = True
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(PROBES):
                nursery.start_soon(try_all)
        return not readable

    async def rescue(self, backup: StoredBackup, lost: Collection[str]) -> bool:
        """See `SnapshotSource`."""
        info = await self._volumes.find(self._policy.volume)
        extents, _ = _parse_lost(lost)
        tree = self._reader(info, bytes.fromhex(backup.root))
        try:
            return await rescue_for_backup(self._volumes, info, self._make_chunks, tree, extents)
        except DfsError as e:
            self._warn(f"backup {backup.name} may lack readable parts of damaged files: {e}")
            return False

    async def name_files(self, backup: StoredBackup, lost: Collection[str]) -> list[str]:
        """See `SnapshotSource`."""
        info = await self._volumes.find(self._policy.volume)
        root = bytes.fromhex(backup.root)
        extents, groups = _parse_lost(lost)
        inodes = {items.split_key(key)[0] for key, _ in extents}
        paths = await paths_of(TreePaths(self._reader(info, root), root, {}), inodes)
        files = [f"/{paths[ino]}" if ino in paths else f"inode {ino}" for ino in inodes]
        ends = (int.from_bytes(group[:8]) for group in groups)
        return sorted(files) + [f"those in the lost tree node that ends at inode {n}" for n in ends]

    def _reader(self, info: VolumeInfo, root: bytes) -> FixedSession:
        cluster = self._volumes.cluster
        deadline = self._volumes.session.deadline
        return FixedSession(cluster, info.volume_id, info.params, root, 0, deadline=deadline)


def _parse_lost(lost: Collection[str]) -> tuple[list[tuple[bytes, bytes]], list[bytes]]:
    """Return the key and the chunk of each extent, and the group of each tree node."""
    extents = []
    groups = []
    for key, _, what in (text.partition(":") for text in sorted(lost)):
        if what == LOST_NODE:
            groups.append(bytes.fromhex(key))
        else:
            extents.append((bytes.fromhex(key), bytes.fromhex(what)))
    return extents, groups


async def _has_lost_node(tree: SurvivingDiff, group: bytes) -> bool:
    """Whether some items of a group are in a lost node."""
    # The scan excludes its start, so begin after the last key of the preceding group.
    after = (int.from_bytes(group) - 1).to_bytes(len(group)) + b"\xff" * 512
    while found := await tree.next(after, BATCH_ITEMS):
        if isinstance(found, SkippedKeys):
            return True
        after = found[-1][0]
        if after >= items.group_end(group):
            break
    return False


async def _key_of_item(found: SendSource, number: int) -> bytes:
    """Return the key of the stream's item with this number, or b"" for 0.

    The catalog records a number because it is not encrypted, and keys can contain names.
    """
    key = b""
    head = found.head
    while number > 0:
        batch = (await differences(found.there, head.base or EMPTY, head.root, key))[:number]
        if not batch:
            raise Corrupt(f"the interrupted backup has more items than snapshot {head.snapshot}")
        key = batch[-1][0]
        number = number - len(batch)
    return key

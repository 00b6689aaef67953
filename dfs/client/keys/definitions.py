"""Creates, changes and drops keyspaces. `dfs.cluster.keyspaces` describes their states.

Each metadata node has a catalog of the keyspaces. One request serves for reading and for writing:
the node merges the catalog in the request into its own, and replies with the result.

A creation reserves the prefix on every metadata node, in the order of their numbers. The first
node thus decides between concurrent creations. Only the creator activates its keyspace.
"""

import contextlib
import re
from collections.abc import Mapping

import trio

from dfs.base.backoff import backoff
from dfs.base.ids import ROOT_INO
from dfs.client.connect import Cluster
from dfs.client.keys.strict import record_of
from dfs.client.kv import KV
from dfs.client.opening import find_volume, open_volume, registry
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.volumes.links import check_mode
from dfs.client.volumes.usage import change_limits
from dfs.cluster.keyspaces import (
    ACTIVE,
    CREATING,
    DROPPING,
    ID_SIZE,
    STATE_NAMES,
    STRICT,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.cluster.map import ClusterNode
from dfs.errors import (
    AlreadyExists,
    Busy,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    InUse,
    InvalidArgument,
    NoQuorum,
    NotFound,
    UnknownMethod,
    Unreachable,
    VolumeNotFound,
    WrongVersion,
)
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume.parameters import KEYSPACE
from dfs.wire.methods import hints_rpc, kv_rpc

NODE_TIMEOUT = 5.0  # seconds for a node that a step can do without
BYTES_PER_KEY = 512  # of a strict keyspace's quota, which also limits the number of its keys
SAMPLED_FILES = 32  # of a volume that is taken over


class KeyspaceAdmin:
    """The operations of an operator. `timeout` is the seconds to wait for a quorum."""

    def __init__(self, cluster: Cluster, timeout: float) -> None:
        self._cluster = cluster
        self._timeout = timeout

    async def create(self, wanted: Keyspace) -> Keyspace:
        """Create a keyspace with the prefix and the settings of `wanted`.

        A strict keyspace gets a new volume, unless `wanted` names an existing one. An existing
        volume must be empty or contain keys. That check is skipped if `wanted` has an ID, because
        the keyspace is then known to have been stored there.
        """
        wanted.check()
        new = wanted._replace(
            id=self._cluster.random.randbytes(ID_SIZE), state=CREATING, ttl=float(wanted.ttl)
        )
        await self._cluster.refresh_map()
        known = await self._read_catalog(f"keyspace {new.name} is not created", everyone=True)
        for other in known.overlapping(new.prefix):
            raise AlreadyExists(
                f"keyspace {other.name} exists ({STATE_NAMES[other.state]}), and prefixes cannot"
                f" overlap: choose another prefix, or run `dfs kv drop {other.name}`"
            )
        await self._require_empty(new)  # first, because a reservation blocks the existing keys
        has_new_volume = new.type == STRICT and not new.volume
        if has_new_volume:
            new = new._replace(volume=volume_name(new))
        elif new.volume:
            await self._check_volume(new, known, is_known=bool(wanted.id))
        try:
            if has_new_volume:
                await self._create_volume(new)
            await self._reserve(known, new)
            await self._require_empty(new)  # A key may have been written before the reservation.
        except BaseException:
            # A node that misses this learns it from the others. `drop` repairs the remaining cases.
            with trio.CancelScope(shield=True), contextlib.suppress(DfsError):
                await self._merge_at_all(KeyspaceCatalog(dropped=[new.id]))
                if has_new_volume:
                    await self._delete_volume(new)
            raise
        active = new._replace(state=ACTIVE)
        if_failed = f"keyspace {new.name} may not be active (see `dfs kv list`)"
        merged = await self._publish(KeyspaceCatalog([active]), if_failed)
        if new.id in merged.discarded:
            raise NotFound(f"keyspace {new.name} was dropped while it was being created")
        if new.volume and not has_new_volume:  # Only now may dropping the keyspace delete it.
            await self.take_over(new)
        return active

    async def _reserve(self, known: KeyspaceCatalog, new: Keyspace) -> None:
        """Reserve on all nodes, including those that join meanwhile and may not inherit it."""
        catalog = known.merge(KeyspaceCatalog([new]))
        done: set[int] = set()
        epoch = 0  # of the newest cluster map that a node has reported
        while left := [node for node in self._nodes() if node.number not in done]:
            for node in left:
                try:
                    _, node_epoch = await self._merge_at(node, catalog, new.id, needed=True)
                except (Unreachable, DeadlineExceeded, Busy) as e:
                    raise _incomplete(f"keyspace {new.name} is not created", {node.name: e}) from e
                done.add(node.number)
                epoch = max(epoch, node_epoch)
                if epoch > self._cluster.get_map().epoch:
                    await self._cluster.refresh_map(node.metadata_addr)
            if epoch > self._cluster.get_map().epoch:
                raise Busy(f"keyspace {new.name} is not created: nodes are changing; try again")

    async def _require_empty(self, new: Keyspace) -> None:
        """Refuse if any node has a value under the prefix, because the keyspace would hide it.

        The replicas are scanned last, so a copy that is handed over meanwhile is found there. A
        copy that the scan lacks may be outdated, and gets some time to go away.
        """
        deadline = trio.current_time() + self._timeout
        attempt = 0
        while True:
            copy = await self._find_copy(new)
            await self._require_no_keys(new)
            if copy is None:
                return
            if trio.current_time() >= deadline:
                raise Busy(
                    f"keyspace {new.name} is not created, because {copy} that it has yet to hand"
                    " over to the key's replicas: try again in a minute"
                )
            attempt += 1
            await trio.sleep(backoff(attempt, 0.2, 2.0))

    async def _find_copy(self, new: Keyspace) -> str | None:
        """Describe a plain value under the prefix that some node stores, in whatever form."""
        nodes = {node.name: node for node in self._nodes()}

        async def find(name: str) -> hints_rpc.HintsFindReply:
            found, _ = await calls.call(
                self._cluster.rpc,
                nodes[name].metadata_addr,
                hints_rpc.FIND,
                kv_rpc.KeyPrefixRequest(new.prefix),
                timeout=max(NODE_TIMEOUT, self._timeout),
            )
            return found

        copy = None
        answers = await all_answers(nodes, find, enough=len(nodes))
        for name, answer in sorted(answers.items()):
            if isinstance(answer, UnknownMethod):  # COMPAT(0.4)
                continue
            if isinstance(answer, Unreachable | DeadlineExceeded | Busy):
                raise _incomplete(f"keyspace {new.name} is not created", {name: answer})
            if isinstance(answer, DfsError):
                raise answer
            key = answer.key
            if answer.is_doubtful:
                raise AlreadyExists(
                    f"a keyspace must begin empty, but {name} keeps a doubtful value of the key"
                    f" {key!r:.80}: choose another prefix, or see `dfs hints doubtful` and run `dfs"
                    " hints discard`"
                )
            if key:
                copy = f"{name} has a value of the key {key!r:.80}"
        return copy

    async def _require_no_keys(self, new: Keyspace) -> None:
        plain = KV(self._cluster, timeout=self._timeout).scan(new.prefix, level="all")
        async with contextlib.aclosing(plain) as entries:
            async for entry in entries:
                raise AlreadyExists(
                    f"a keyspace must begin empty, but the key {entry.key!r:.80} exists: choose"
                    " another prefix, or export the keys, run `dfs kv delete --prefix"
                    f" {new.name}`, and import them afterwards"
                )

    async def change(self, prefix: bytes, changes: Mapping[str, str | float]) -> Keyspace:
        """Change settings. Of concurrent changes to one setting, the later one wins."""
        known = await self._read_catalog("the keyspace is not changed")
        old = _find(known, prefix)
        if old.state != ACTIVE:
            raise InUse(f"keyspace {old.name} has the state {STATE_NAMES[old.state]}")
        new = old.changed(changes, self._cluster.clock.time_ns() // 1000)
        new.check()
        new = new._replace(ttl=float(new.ttl))
        if new.type == STRICT and "quota" in changes:
            async with registry(self._cluster, timeout=self._timeout) as volumes:
                await change_limits(volumes, new.volume, *_volume_limits(new.quota))
        if_failed = f"the change of keyspace {new.name} may not be in effect (see `dfs kv list`)"
        merged = await self._publish(KeyspaceCatalog([new]), if_failed)
        return _find(merged, prefix)

    async def drop(self, prefix: bytes) -> Keyspace:
        """Close a keyspace on all nodes, delete its data, and then free its prefix."""
        await self._cluster.refresh_map()
        known = await self._read_catalog("the keyspace is not dropped")
        old = _find(known, prefix)
        if old.type == STRICT:
            async with registry(self._cluster, timeout=self._timeout) as volumes:
                info = await _own_volume(volumes, old)
                if info is not None:
                    await volumes.check_deletable(info, with_keyspace=True)
        closed = KeyspaceCatalog([old._replace(state=DROPPING)])
        if_failed = f"the prefix {old.name} is closed but not yet free"
        # A majority suffices to delete the data. Freeing the prefix needs every node.
        await self._publish(closed, if_failed)
        if old.type == STRICT:
            await self._delete_volume(old)
        await self._publish(closed, if_failed, everyone=True)
        await self._publish(KeyspaceCatalog(dropped=[old.id]), if_failed)
        return old

    # ------------------------------------------------------------------------------------ volumes

    async def _create_volume(self, new: Keyspace) -> None:
        size, inodes = _volume_limits(new.quota)
        params = {"quota_bytes": size, "quota_inodes": inodes, "history": "none"}
        async with registry(self._cluster, timeout=self._timeout) as volumes:
            await volumes.create(new.volume, {**params, KEYSPACE: new.id})

    async def _check_volume(self, new: Keyspace, known: KeyspaceCatalog, is_known: bool) -> None:
        """Refuse a volume that has other uses, since dropping the keyspace deletes it."""
        info, _ = await find_volume(self._cluster, new.volume, timeout=self._timeout)
        check_mode(info.name, info.volume_id, info.params, "rwx")  # neither a mirror nor a site
        for other in known.by_id.values():
            if other.volume == new.volume:
                raise InvalidArgument(f"volume {new.volume} already stores keyspace {other.name}")
        if is_known:  # An encrypted volume would not open without its key.
            return
        opening = open_volume(self._cluster, new.volume, mode="ro", timeout=self._timeout)
        async with opening as volume:
            names = await volume.fs.list(ROOT_INO, limit=SAMPLED_FILES)
            records = await volume.fs.session.read(
                lambda txn: [record_of(txn, attr.ino) for _, _, attr in names]
            )
        keys = [record.key for record in records if record is not None]
        for key in keys:
            if not key.startswith(new.prefix):
                raise InvalidArgument(
                    f"volume {new.volume} has the key {key!r:.80}: name the prefix that it had"
                )
        if names and not keys:
            example, _, _ = names[0]
            raise InvalidArgument(
                f"volume {new.volume} has files such as {example!r:.80}, but no keys: name the"
                " volume of a strict keyspace"
            )

    async def take_over(self, new: Keyspace) -> None:
        """Mark the volume of an active strict keyspace as its own. This can be repeated."""
        async with registry(self._cluster, timeout=self._timeout) as volumes:
            await volumes.update_params(new.volume, {KEYSPACE: new.id})
            if new.quota:
                await change_limits(volumes, new.volume, *_volume_limits(new.quota))

    async def _delete_volume(self, keyspace: Keyspace) -> None:
        async with registry(self._cluster, timeout=self._timeout) as volumes:
            info = await _own_volume(volumes, keyspace)
            if info is not None:
                await volumes.delete(
                    info.name, force=True, by="dfs kv drop", volume_id=info.volume_id
                )

    # -------------------------------------------------------------------------------------- nodes

    def _nodes(self) -> list[ClusterNode]:
        nodes = (node for node in self._cluster.get_map().nodes if node.metadata_addr)
        return sorted(nodes, key=lambda node: node.number)

    async def _merge_at(
        self, node: ClusterNode, catalog: KeyspaceCatalog, reserved: bytes = b"", *, needed: bool
    ) -> tuple[KeyspaceCatalog, int]:
        """Merge a catalog into the node's, and return the result and the node's map epoch.

        `reserved` is the ID of a keyspace to reserve. A `needed` node gets the operator's timeout.
        """
        timeout = max(NODE_TIMEOUT, self._timeout) if needed else NODE_TIMEOUT
        deadline = trio.current_time() + timeout
        attempt = 0
        while True:
            try:
                reply, _ = await calls.call(
                    self._cluster.rpc,
                    node.metadata_addr,
                    kv_rpc.DEFINE,
                    kv_rpc.KvDefineRequest(catalog.encode(), reserved),
                    timeout=timeout,
                )
            except UnknownMethod, WrongVersion:  # COMPAT(0.3), COMPAT(0.4)
                raise ConfigError(
                    f"{node.name} runs an older release: upgrade all metadata nodes, and run `dfs"
                    " cluster upgrade`"
                ) from None
            except Busy:  # It is starting.
                if trio.current_time() >= deadline:
                    raise
                attempt += 1
                await trio.sleep(backoff(attempt, 0.05, 0.5))
            else:
                return KeyspaceCatalog.decode(reply.catalog), reply.map_epoch

    async def _merge_at_all(
        self, catalog: KeyspaceCatalog, *, needed: bool = False
    ) -> dict[str, tuple[KeyspaceCatalog, int] | DfsError]:
        nodes = {node.name: node for node in self._nodes()}
        return await all_answers(
            nodes,
            lambda name: self._merge_at(nodes[name], catalog, needed=needed),
            enough=len(nodes),
        )

    async def _read_catalog(self, if_failed: str, *, everyone: bool = False) -> KeyspaceCatalog:
        """Return what the nodes know. The arguments are those of `_publish`."""
        return await self._publish(KeyspaceCatalog(), if_failed, everyone=everyone)

    async def _publish(
        self, catalog: KeyspaceCatalog, if_failed: str, *, everyone: bool = False
    ) -> KeyspaceCatalog:
        """Send a catalog to all nodes, and return what they know.

        A majority must answer, or all nodes with `everyone`. Otherwise this raises `NoQuorum`, with
        a message that begins with `if_failed`.
        """
        merged = catalog
        failures = {}
        answers = await self._merge_at_all(catalog, needed=everyone)
        for name, answer in answers.items():
            if isinstance(answer, Unreachable | DeadlineExceeded | Busy):
                failures[name] = answer
            elif isinstance(answer, DfsError):
                raise answer
            else:
                node_catalog, _ = answer
                merged = merged.merge(node_catalog)
        lacks_majority = 2 * len(failures) >= len(answers)
        if failures and (everyone or lacks_majority):
            raise _incomplete(if_failed, failures)
        return merged


async def _own_volume(volumes: Registry, keyspace: Keyspace) -> VolumeInfo | None:
    """The keyspace's volume, unless a copy has its name or the take-over was interrupted."""
    try:
        info = await volumes.find_any_state(keyspace.volume)
    except VolumeNotFound:
        return None
    return info if info.params.get(KEYSPACE) == keyspace.id else None


def _incomplete(if_failed: str, failures: Mapping[str, DfsError]) -> NoQuorum:
    reasons = "; ".join(f"{name}: {error}" for name, error in sorted(failures.items()))
    return NoQuorum(
        f"{if_failed}, because metadata nodes do not answer ({reasons}): start or remove them, and"
        " repeat the command"
    )


def _find(catalog: KeyspaceCatalog, prefix: bytes) -> Keyspace:
    for keyspace in catalog.overlapping(prefix):
        if keyspace.prefix == prefix:
            return keyspace
    raise NotFound(f"no keyspace has the prefix {prefix!r:.140}: `dfs kv list` shows them")


def volume_name(keyspace: Keyspace) -> str:
    """A name for the volume of a strict keyspace."""
    words = re.findall(rb"[A-Za-z0-9]+", keyspace.prefix[:40])
    return "-".join(("kv", *(word.decode() for word in words), keyspace.id.hex()[:8]))


def _volume_limits(quota: int) -> tuple[int, int]:
    """The quotas of bytes and inodes. The root directory and one large write need an inode each."""
    if not quota:
        return 0, 0  # unlimited
    return quota, quota // BYTES_PER_KEY + 2

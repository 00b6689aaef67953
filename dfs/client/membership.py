"""Stages membership changes, and proposes the cluster map that starts them.

Staged edits are stored in a KV entry, so that all operators see them. They are applied together in
two steps: new nodes `join` without data, and once they answer, the change can `begin`. Each step
names the epoch that it creates, and does nothing if the map has changed meanwhile. The cluster then
completes the change by itself. Edits that are applied meanwhile amend it.
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple, TypedDict, Unpack

from dfs.base import codec
from dfs.base.formatting import count
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.handover_wait import await_handover
from dfs.client.cluster.stranded_fragments import homes_without_copy
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster import entry_keys
from dfs.cluster.changes.cancellation import cancelled
from dfs.cluster.changes.change_plan import ChangePlan
from dfs.cluster.changes.change_plan import plan as make_plan
from dfs.cluster.changes.edits import (
    Add,
    Edit,
    NewNode,
    Remove,
    Replace,
    SetAddress,
    SetWeight,
    UnmeasuredNode,
    admit_node,
    apply_edits,
    declare_lost,
    describe,
    edit_fields,
    edit_from_fields,
    without_repetitions,
)
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.cluster.settings import decode as decode_settings
from dfs.cluster.stand_ins import handoff_veto
from dfs.errors import (
    Busy,
    ConfigError,
    Corrupt,
    DeadlineExceeded,
    DfsError,
    NoQuorum,
    NotFound,
    NotHome,
    RemoteProtocolError,
    StaleEpoch,
    Unreachable,
)
from dfs.rpc import calls
from dfs.rpc.amendment_support import require_amendments
from dfs.rpc.hedging import all_answers
from dfs.wire.methods import map_rpc, node_rpc
from dfs.wire.reports.node_status import NodeStatus

STAGED = entry_keys.STAGED_CHANGES  # key of the KV entry
FORMAT = 1
_ELSEWHERE = (Unreachable, DeadlineExceeded, NotHome, NoQuorum, Busy)


class Staged(NamedTuple):
    """The edits that wait to be applied, possibly from several operators."""

    edits: tuple[Edit, ...]
    context: bytes


class SettingChanges(TypedDict, total=False):
    """New values for fields of `ClusterSettings`."""

    out_after: float
    gc_rate: float
    repair_rate: float
    scrub_period: float


class Membership:
    """The operations by which an operator changes the members of a cluster."""

    def __init__(self, cluster: Cluster, *, timeout: float = 10.0) -> None:
        """Limit each step to `timeout` seconds."""
        self._cluster = cluster
        self._timeout = timeout
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)

    async def newest(self) -> ClusterMap:
        """Fetch the newest map. The result is never older than the one this client has."""
        await self._cluster.refresh_map()
        return self._cluster.get_map()

    async def staged(self) -> Staged:
        """Return the staged edits. Those of concurrent operators are concatenated.

        Raises `Corrupt` when another version of dfs staged them.
        """
        entry = await self._kv.get(STAGED)
        edits: list[Edit] = []
        for value in reversed(entry.values):
            edits += [e for e in _decode(value) if e not in edits]
        return Staged(tuple(edits), entry.context)

    async def stage(self, edits: Sequence[Edit]) -> Staged:
        """Stage the edits that are not staged yet. Raises `ConfigError` for an invalid result."""
        before = await self.staged()
        together = (*before.edits, *without_repetitions(before.edits, edits))
        present = await self.newest()
        await self._check_releases(present, apply_edits(present, together))
        return await self._store(together, before.context)

    async def reset(self) -> int:
        """Drop all staged edits, even unreadable ones. Return the number of edit sets dropped."""
        entry = await self._kv.get(STAGED)
        empty = (FORMAT, ())
        dropped = [value for value in entry.values if value != codec.pack(empty)]
        if dropped:
            await self._store((), entry.context)
        return len(dropped)

    async def plan(
        self,
        used: dict[tuple[str, int], int],
        disks: dict[tuple[str, int], tuple[int, int]] | None = None,
    ) -> ChangePlan:
        """What the staged edits would do; arguments are as for `change_plan.plan`."""
        staged = await self.staged()
        return make_plan(await self.newest(), staged.edits, used, disks)

    async def join(self, epoch: int) -> tuple[str, ...]:
        """Add the staged new nodes with weight 0, and return their names.

        A node that got its share before it runs would be a replica that is down. The staged edits
        are therefore rewritten to give it its weight in `begin`. Raises as `begin` does.
        """
        staged = await self.staged()
        present = await self._at(epoch)
        joining, rest = _split(present, staged.edits)
        if not joining:
            return ()
        joined = apply_edits(present, joining)
        # This raises before anything is done.
        await self._check_releases(present, apply_edits(joined, rest) if rest else joined)
        changed = await self._store(rest, staged.context)
        try:
            await self._agree(joined, joining)
        except DfsError:
            await self._store(staged.edits, changed.context)
            raise
        return tuple(edit.node.name for edit in joining)

    async def settle_weights(self, weights: Mapping[str, float]) -> Staged:
        """Replace the provisional weights of these running nodes in the staged edits."""
        staged = await self.staged()
        edits = [
            SetWeight(edit.name, edit.role, weights[edit.name])
            if isinstance(edit, SetWeight) and edit.by_size and edit.name in weights
            else edit
            for edit in staged.edits
        ]
        return await self._store(edits, staged.context)

    async def begin(self, epoch: int) -> ClusterMap:
        """Propose the map with this epoch, which starts the staged edits.

        Raises `StaleEpoch` if the map has changed, and `ConfigError` for invalid edits. After
        `NoQuorum`, the map may or may not have been accepted.
        """
        staged = await self.staged()
        present = await self._at(epoch)
        edits = [await self.spare_running(present, edit) for edit in staged.edits]
        new = apply_edits(present, edits)
        await self._check_releases(present, new)
        await self._check_single(present, new)
        await self._await_handovers(present, new, edits)
        # Do this first: the new map's first phase needs quorums of old and new replicas.
        changed = await self._store((), staged.context)
        try:
            await self._agree(new, edits)
        except DfsError:
            await self._store(staged.edits, changed.context)
            raise
        return new

    async def change(self, present: ClusterMap, edits: Sequence[Edit]) -> None:
        """Start edits that follow the map `present` without staging them. Raises as `begin`."""
        new = apply_edits(present, edits)
        await self._check_releases(present, new)
        await self._check_single(present, new)
        await self._await_handovers(present, new, edits)
        await self._agree(new, edits)

    async def admit(self, present: ClusterMap, node: NewNode, note: str) -> ClusterMap:
        """Add a member that is out to the map `present`, and return the map. Raises as `begin`."""
        new = admit_node(present, node)
        await self._check_releases(present, new)
        await self.propose(new, note)
        return new

    async def cancel(self) -> ClusterMap:
        """Turn the current change back, and return the map that does so. Raises as `begin`."""
        present = first = stable = await self.newest()
        if present.transition is None:
            raise ConfigError(
                "no change is under way; `dfs cluster node reset` discards staged changes"
            )
        while stable.transition is not None:
            first = stable
            stable = await self._predecessor(stable)
        new = cancelled(present, stable, first)
        await self._check_releases(present, new)
        await self.propose(new, f"cancel the change of epoch {stable.epoch + 1}")
        return new

    async def _predecessor(self, later: ClusterMap) -> ClusterMap:
        known = self._cluster.get_map()

        async def fetch(voter: int) -> bytes:
            reply, _ = await calls.call(
                self._cluster.rpc,
                known.address(METADATA, voter),
                map_rpc.GET,
                map_rpc.MapGetRequest(epoch=later.epoch - 1),
                timeout=self._timeout,
            )
            return reply.map

        for answer in (await all_answers(known.voters, fetch)).values():
            if isinstance(answer, bytes):
                return ClusterMap.decode(answer)
        raise NotFound(
            f"the change cannot be cancelled, because no voter returns the map of epoch"
            f" {later.epoch - 1}: amend it with `dfs cluster node` instead"
        )

    async def spare_running(self, present: ClusterMap, edit: Edit) -> Edit:
        """Limit an edit that declares a node lost to the daemons that do not answer.

        Any other edit is returned as it is. Raises `ConfigError` if all those daemons answer.
        """
        if not isinstance(edit, SetAddress) or not edit.lost_roles():
            return edit
        node = next((node for node in present.nodes if node.name == edit.name), None)
        if node is None:  # `apply_edits` reports that.
            return edit
        down = [role for role in edit.lost_roles() if not await self._is_running(node, role)]
        if not down:
            raise ConfigError(
                f"{node.name} is not lost, because it answers: stop it, or run"
                " `dfs cluster node reset` and remove the node without --lost"
            )
        return declare_lost(node, down)

    async def _is_running(self, node: ClusterNode, role: str) -> bool:
        try:
            status = await self._status(node.address(role))
        except DfsError:
            return False
        return status.get("number") == node.number

    async def _await_handovers(
        self, present: ClusterMap, new: ClusterMap, edits: Sequence[Edit]
    ) -> None:
        """Wait for the KV entries of the departing nodes, unless phase 1 does that."""
        if handoff_veto(new):
            return
        staying = {node.number for node in new.nodes}.difference(new.leaving)
        lost = _declared_lost(edits)
        for node in present.nodes:
            departs = node.number not in staying and node.number not in present.leaving
            if departs and node.metadata_addr and node.name not in lost:
                await await_handover(self._cluster, node, present.epoch, self._timeout)

    async def _check_releases(self, present: ClusterMap, new: ClusterMap) -> None:
        """Refuse a change that a running program of an older release would not understand."""
        await require_amendments(self._cluster.rpc, present, new)
        # COMPAT(0.2): it cannot read map format 3.
        if new.n != present.n:
            await self.require_upgraded(present, "the replication factor cannot be raised")

    async def require_upgraded(
        self, present: ClusterMap, refusal: str, gone: Container[int] = ()
    ) -> None:
        """COMPAT(0.2): raise `ConfigError` if a program may be unable to read map formats 3 and 4.

        The message begins with `refusal`. The nodes in `gone` need not answer.
        """
        daemons = {x.address(r): (x, r) for x in present.nodes for r in filter(x.address, ROLES)}
        answers = await all_answers(daemons, self._status)
        for address, (node, role) in daemons.items():
            daemon = f"the {role} daemon of {node.name}"
            status = answers[address]
            if isinstance(status, DfsError):
                if node.number in gone:
                    continue
                raise ConfigError(
                    f"{refusal} while {daemon} does not answer ({status}): start it, or remove the"
                    " node in an earlier change"
                ) from status
            if "commit" not in status:
                raise ConfigError(
                    f"{refusal} while {daemon} runs a release before 0.3: upgrade it first"
                )
            if old := [
                f"{name} on {host or node.host}" for name, host, _ in status.get("old_clients", ())
            ]:
                raise ConfigError(
                    f"{refusal} while programs of a release before 0.3 are connected"
                    f" ({', '.join(old)}): upgrade or stop them first"
                )

    async def _status(self, address: str) -> NodeStatus:
        reply, _ = await calls.call(
            self._cluster.rpc, address, node_rpc.STATUS, (), timeout=self._timeout
        )
        return reply.status

    async def _check_single(self, present: ClusterMap, new: ClusterMap) -> None:
        """Raise `ConfigError` if a leaving node has the only replica of a chunk that will not move.

        That happens if it stood in for others or was out, and to fragments if a transition ended
        while it or their new home was down. An unresponsive node counts as dead.
        """
        staying = {node.number for node in new.nodes}
        if new.transition is not None:
            staying.difference_update(new.transition.leaving)
        # The transition itself waits for interim servers, and earlier removals were checked.
        staying.update(new.interim_servers, present.leaving)
        for node in present.nodes:
            if node.number in staying or not node.chunk_addr:
                continue
            try:
                status = await self._status(node.chunk_addr)
            except DfsError:
                continue
            if status.get("number") != node.number:
                continue
            if single := status.get("single", 0):
                raise ConfigError(
                    f"{node.name} may hold the only replica of {count(single, 'chunk')} that must"
                    " move to other nodes: drain it, and remove it once `dfs cluster status` shows"
                    " no chunks to move; to discard these chunks, stop its chunkserver first"
                )
            foreign = status.get("fragments_foreign", 0)
            if foreign and (
                lacking := await homes_without_copy(
                    self._cluster.rpc, present, node.number, self._timeout
                )
            ):
                raise ConfigError(
                    f"{node.name} has yet to hand over {count(foreign, 'fragment')}, which"
                    f" {', '.join(lacking)} may lack: start or replace the chunkservers that are"
                    f" down, drain {node.name}, and remove it once `dfs cluster status` shows no"
                    " chunks to move; to discard these fragments, stop its chunkserver first"
                )

    async def _at(self, epoch: int) -> ClusterMap:
        """The newest map, if `epoch` is the next; raises `StaleEpoch`."""
        present = await self.newest()
        if present.epoch + 1 != epoch:
            raise StaleEpoch(
                f"the cluster map has epoch {present.epoch}, so the next epoch is"
                f" {present.epoch + 1}, not {epoch}: run `dfs cluster plan` again"
            )
        return present

    async def _agree(self, new: ClusterMap, edits: Sequence[Edit]) -> None:
        await self.propose(new, "; ".join(describe(edit) for edit in edits))

    async def settings(self, **changes: Unpack[SettingChanges]) -> ClusterSettings:
        """Apply `changes` to the cluster-wide settings, and return the result.

        Raises `NoQuorum`, `WrongVersion`, or `Corrupt` if the stored settings are unreadable.
        """
        entry = await self._kv.get(KEY)
        if not changes:
            return decode_settings(entry.values)
        try:
            found = replace(decode_settings(entry.values), **changes)
        except Corrupt:  # new values replace unreadable settings
            found = replace(ClusterSettings(), **changes)
        await self._kv.put(KEY, found.encode(), context=entry.context)
        return found

    async def propose(self, new: ClusterMap, note: str) -> None:
        """Have the voters agree on a map; raises as `begin` does."""
        known = self._cluster.get_map()  # may be newer by now than the one that `new` follows
        voters = [n for n in known.nodes if n.number in known.voters]
        error: DfsError = ConfigError("the cluster has no voters")
        for node in voters:
            try:
                await calls.call(
                    self._cluster.rpc,
                    node.address(METADATA),
                    map_rpc.PROPOSE,
                    map_rpc.MapProposeRequest(epoch=new.epoch - 1, map=new.encode(), note=note),
                    timeout=self._timeout,
                    epoch=known.epoch,
                )
            except _ELSEWHERE as e:
                error = e
            except StaleEpoch:
                await self._cluster.refresh_map(node.address(METADATA))
                raise
            else:
                await self._cluster.refresh_map(node.address(METADATA))
                return
        raise error

    async def _store(self, edits: Sequence[Edit], context: bytes) -> Staged:
        value = (FORMAT, tuple(edit_fields(edit) for edit in edits))
        entry = await self._kv.put(STAGED, codec.pack(value), context=context)
        return Staged(tuple(edits), entry.context)


def _declared_lost(edits: Sequence[Edit]) -> set[str]:
    return {e.name for e in edits if isinstance(e, SetAddress) and e.lost_roles()}


def _decode(value: bytes) -> tuple[Edit, ...]:
    try:
        version, *fields = codec.unpack(value)
        if version == FORMAT:
            (edits,) = fields
            return tuple(map(edit_from_fields, edits))
        why = f"have format {version}"
    except (RemoteProtocolError, TypeError, ValueError) as e:
        why = f"cannot be read ({e})"
    raise Corrupt(
        f"staged changes {why}: upgrade dfs, or discard them with `dfs cluster node reset`"
    )


def _split(present: ClusterMap, edits: Sequence[Edit]) -> tuple[tuple[Add, ...], tuple[Edit, ...]]:
    """Split edits into the new nodes that can join first, without data, and all the rest."""
    taken = {a for node in present.nodes for role in ROLES if (a := node.address(role))}
    joining: list[Add] = []
    rest: list[Edit] = []
    for edit in edits:
        if not isinstance(edit, Add | Replace):
            rest.append(edit)
            continue
        new = edit.node
        if {new.metadata_addr, new.chunk_addr} & taken or any(
            node.name == new.name for node in present.nodes
        ):
            rest.append(edit)  # it reuses a name or address, so it joins as the old node leaves
            continue
        joining.append(Add(replace(new, metadata_weight=0.0, chunk_weight=0.0)))
        if isinstance(edit, Replace):
            rest.append(Remove(edit.old))
        for role, address, weight in (
            (METADATA, new.metadata_addr, new.metadata_weight),
            (CHUNK, new.chunk_addr, new.chunk_weight),
        ):
            if address and weight:
                by_size = role == CHUNK and isinstance(new, UnmeasuredNode)
                rest.append(SetWeight(new.name, role, weight, by_size))
    return tuple(joining), tuple(rest)

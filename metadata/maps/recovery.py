"""A metadata node's part in a forced recovery (`dfs.cluster.changes.recovery`).

The operator gives one node the first map of a new era, and the other survivors learn it like any
map. Each survivor restarts. Before it serves, it makes itself the only member of every journal that
has no other survivor. The steps are idempotent, so an interrupted node repeats them. Afterwards the
node refuses requests from earlier eras.

On disk (`dfs.disk.statefile`): the file `era` holds the last era whose recovery is complete here.

In such a journal, the node commits its last accepted entry, and then a CONFIG entry that names only
itself. A journal with a surviving majority is left alone. Intents are replayed later, as after any
failover.
"""

import logging
from collections.abc import Awaitable

from dfs.base.hashing import digest, partition_of
from dfs.base.ids import MAP_JOURNAL
from dfs.cluster.eras import ERA, era_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.disk.statefile import read_state, write_state
from dfs.env import Deferred, Env, Handler, Reply, RequestContext
from dfs.errors import StaleEpoch
from dfs.metadata.journal import forks
from dfs.metadata.journal.host import JournalHandle, JournalHost
from dfs.metadata.journal.records import JournalBase
from dfs.metadata.maps import lineage
from dfs.metadata.maps.agreement import encode_entry
from dfs.rpc.mapkeeper import MapKeeper
from dfs.volume.records.entry_types import ConfigEntry, pack_entry, pack_genesis
from dfs.wire.message_format import WireTuple

log = logging.getLogger(__name__)

FILE = "era"


class ForcedRecoverySteps:
    """The recovery steps of a node's start, in order. They do nothing unless a recovery is due."""

    def __init__(self, env: Env, number: int, keeper: MapKeeper) -> None:
        """Raises `Corrupt`."""
        self._env = env
        self._number = number
        self._keeper = keeper
        self._era = era_of(keeper().epoch)
        self._due = self._era > (read_state(env.disk, FILE, int) or 0)

    def forget_forks(self) -> None:
        """Clear the records that block this directory, because the operator chose its history."""
        if self._due:
            self._env.disk.unlink(forks.FILE)
            lineage.forget_refusal(self._env.disk)

    async def take_journals(self, journals: JournalHost) -> None:
        """Become the only member of each journal that has no other survivor."""
        if not self._due:
            return
        current = self._keeper()
        for volume in journals.volumes():
            journal = journals.get(volume)
            if journal is not None and self.rule_stranded(current, journal):
                self._take(current, journal)
        if current.epoch % ERA == 0 and current.voters == (self._number,):
            self._restart_map_journal(current, journals)
        await journals.sync()
        write_state(self._env.disk, FILE, self._era)

    def rule_stranded(self, current: ClusterMap, journal: JournalHandle) -> bool:
        """Whether this replica is the last one of a journal that has lost its majority."""
        me = self._number
        members = journal.members
        surviving = {x.number for x in current.nodes if x.metadata_addr}.intersection(members)
        if me in members:
            return surviving == {me} and len(members) > 1
        replicas = current.read_replicas(METADATA, partition_of(digest(journal.volume)))
        return not surviving and replicas[0] == me

    def rule_keeps_undecided(self) -> bool:
        """The last accepted entry may have been acknowledged, so it is kept."""
        return True

    def _take(self, current: ClusterMap, journal: JournalHandle) -> None:
        pending = journal.replica.state.pending
        if pending is not None and self.rule_keeps_undecided():
            journal.force_entry(pending.payload)
        if self.rule_stranded(current, journal):  # that entry may have changed the members
            stamp = self._env.clock.time_ns()
            version = journal.config_version + 1
            alone = ConfigEntry(version=version, members=(self._number,))
            journal.force_entry(pack_entry(alone, stamp=stamp))
            log.warning(
                "recovery: volume %s continues from entry %d", journal.volume.hex(), journal.chosen
            )

    def _restart_map_journal(self, current: ClusterMap, journals: JournalHost) -> None:
        """Replace the map journal by one that starts with this map.

        Its base lies beyond every entry of the old journal, so a survivor that has the old one
        takes the new one as a snapshot.
        """
        genesis = pack_genesis({}, current.voters, stamp=0)
        journal = journals.begin(MAP_JOURNAL, genesis)
        if journal.chosen <= current.epoch:
            base = JournalBase(
                current.epoch, current.digest, current.epoch, current.voters, genesis
            )
            entry = encode_entry(self._env.clock.time_ns(), "forced recovery", current.encode())
            journal.force_entry(entry, base)

    def fenced(self, handlers: dict[str, Handler]) -> dict[str, Handler]:
        """The handlers, refusing senders that do not know of the last recovery.

        Those are excluded nodes, and clients whose caches may hold changes that were lost.
        """
        if not self._era:
            return handlers
        return {name: self._fence(handler) for name, handler in handlers.items()}

    def _fence(self, handler: Handler) -> Handler:
        first = self._era * ERA

        def fenced(
            ctx: RequestContext, args: WireTuple, data: memoryview
        ) -> Reply | Deferred[WireTuple] | Awaitable[Reply]:
            if 0 < ctx.epoch < first:
                raise StaleEpoch(
                    "the cluster went through a forced recovery after this program connected:"
                    " mount the volume again, or restart the program",
                    self._keeper().encode(),
                )
            return handler(ctx, args, data)

        return fenced

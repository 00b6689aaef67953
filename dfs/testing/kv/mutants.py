"""The list of KV mutants, each of which breaks one rule.

Most are implemented in `broken_rules`.  `process` and `writer` recognise the others (`hasty`,
`amnesia`, ...) by name.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from dfs.cluster.changes.joint_quorum import RULES, TransitionRules
from dfs.metadata.digests import PartitionDigests
from dfs.metadata.kv.coordinator import KvCoordinator
from dfs.metadata.kv.replica import KvReplica
from dfs.metadata.sync.antientropy import AntiEntropy
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.hints import HintStore
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.tombstones import Tombstones
from dfs.testing.kv.broken_rules import CLASSES, PATCHES
from dfs.testing.simulator import unsynced_start_mutant

MUTANTS = {
    "hasty": "a node answers and sends before its own copy is durable",
    "w-1": "one copy less than W is waited for",
    "nopw": "hints count as copies on replicas",
    "r-1": "one answer less than R is waited for",
    "norepair": "a read answers before differences are written back",
    "repairpw": "differences are written back to W copies, hints among them",
    "nopr": "answers of fallbacks count as those of replicas",
    "m3": "a refusal by a node with a newer map counts as a copy",
    "owncopy": "a mint is sent on before the own copy is durable",
    "repair1": "differences are written back to one replica only",
    "sameactor": "a node that lost and regained a partition mints under the old actor",
    "mintb": "members of B coordinate and mint in phase 1",
    "amnesia": "a node that was restored from an old state keeps its actors",
    "showsold": "a node that was restored from an old state answers reads at once",
    "mixesold": "a replica that waits merges new values into registers that may be ghosts",
    "keepsold": "a node that becomes a replica again keeps its old rows",
    "nopull": "nodes with old registers do not wait until they have pulled",
    "resend": "a resent put is a new one",
    "mintagain": "a mint is forgotten when its caller's time runs out",
    "nofence": "replicas carry out requests of any older epoch",
    "nowritefence": "replicas carry out writes of any older epoch",
    "noreadfence": "replicas carry out reads of any older epoch",
    "writea": "during a transition only the old replicas are written",
    "writeb": "during a transition only the new replicas are written",
    "readb": "phase 1 reads the new replicas",
    "fence-1": "phase 1 is left when one member of A fewer is fenced and has pushed",
    "push-1": "phase 1 is left when one member of B fewer has been pushed to",
    "readfence-1": "phase 2 is left when no member of A is fenced",
    "anyreport": "reports of earlier epochs count",
    "mergenewer": "a merge keeps one of two concurrent values only",
    "mergesees": "a merge drops values that only the other side lacks",
    "nodot": "a delete has no dot",
    "nocontext": "a put supersedes nothing",
    "allcontext": "a put supersedes everything its coordinator has",
    "oldclock": "the hybrid clock starts again at the wall clock after a restart",
    "purgeearly": "a tombstone is purged when some replica has it",
    "purgemoving": "tombstones are purged while replicas change",
    "notall": "tombstones are purged though a replica does not answer",
    "nograce": "tombstones are purged at once",
    "grace0": "tombstones are purged at any age",
    "settle0": "tombstones are purged as soon as all replicas have them",
    "oldhints": "hints are delivered and taken at any age",
    "hintsender": "hints are delivered at any age",
    "hintreceiver": "hints are taken at any age",
    "expush": "former replicas push their registers",
    "pushwaiting": "a replica that waits says that it has pushed",
    "nodigest": "a change of a row leaves the digests as they are",
    "limitmerge": "a merge keeps at most three siblings",
    "discards": "as in 0.4, a former replica discards its rows without a handover",
    "clears": "as in 0.4, a node that becomes a replica again drops its old rows",
    "allghosts": "as in 0.4, every old value that no replica knows counts as deleted",
    "newestwrite": "as in 0.4, a new value makes the old ones beside it look recent",
    "outdated": "as in 0.4, a returning coordinator sends its old row to the new replicas",
    "nowitness": "a waiting replica merges its old values although another replica is complete",
    "neverintact": "as in 0.5, a replica that has only missed maps waits for all others",
    "alwaysintact": "a replica that has lost data counts towards its own quorum",
    "anyage": "a waiting replica serves old values that no witness has validated",
    "peerhorizon": "a waiting replica ignores the purges that only its own horizon records",
    "needswitness": "replicas that have all missed maps wait for a dead one to validate old values",
    "unpurged": "waiting replicas serve old values that their horizons cover",
    "missedall": "as in 0.5, a replica that has missed no purge doubts its old values",
    "missednone": "a replica that has missed a purge counts as a witness",
    "mergesall": "as in 0.5, replicas that all wait keep a value that an undamaged quorum lacks",
    "nohorizon": "a purge does not raise the horizon",
    "lastingguest": "a node keeps its guest actor after it has discarded that actor's writes",
    "nomap": "an operation goes on by the old map",
    unsynced_start_mutant.NAME: unsynced_start_mutant.ABOUT,
}


class Classes:
    """The classes that a run uses: the real ones, or those of a mutant."""

    def __init__(self, mutant: str | None) -> None:
        """A `mutant` of None selects the real classes."""
        found = CLASSES.get(mutant or "", {})
        self.registers: type[KvReplica] = found.get("registers", KvReplica)
        self.coordinator: type[KvCoordinator] = found.get("coordinator", KvCoordinator)
        if "operation" in found:

            class Broken(KvCoordinator):
                operation_class = found["operation"]

            self.coordinator = Broken
        self.digests: type[PartitionDigests] = found.get("digests", PartitionDigests)
        self.hints: type[HintStore] = found.get("hints", HintStore)
        self.handover: type[Handover] = found.get("handover", Handover)
        self.antientropy: type[AntiEntropy] = found.get("antientropy", AntiEntropy)
        self.tombstones: type[Tombstones] = found.get("tombstones", Tombstones)
        self.rules: TransitionRules = found.get("rules", RULES)
        self.pull_first: type[PullFirst] = found.get("pull_first", PullFirst)
        self._patch = PATCHES.get(mutant or "")

    @contextmanager
    def patched(self) -> Iterator[None]:
        """Apply the mutant's module-level patch inside the block."""
        if self._patch is None:
            yield
            return
        module, name, broken = self._patch
        real = getattr(module, name)
        setattr(module, name, broken)
        try:
            yield
        finally:
            setattr(module, name, real)

"""The driver's part: reads what a claim asks for, and waits for the backup pod to provide it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import trio

from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.history import timespec
from dfs.client.history.restore_points import read_restore_points
from dfs.client.registry import CREATED, Registry, VolumeInfo
from dfs.client.states import State
from dfs.csi.deletion import original_name
from dfs.csi.refusal import Refused
from dfs.csi.restores import annotations
from dfs.csi.restores.orders import FAILED, NOT_NEEDED, OrderTable, RestoreTask
from dfs.csi.restores.staging import ClaimStaging
from dfs.csi.restores.tenures import is_state_of, newest_first, tenures_of
from dfs.errors import InvalidArgument, NotFound

WAIT = 10.0  # seconds that one call waits for the backup pod
POLL = 0.5  # seconds
_NO_WORKER = (
    "the claim waits for the pod `backup` of dfs, which reads the backups: if this lasts, check"
    " that the pod runs, for which the Helm value backup.enabled must be true"
)


class ClaimFacts(NamedTuple):
    """What Kubernetes knows of a claim, and does not pass in a CSI call."""

    uid: str
    created: int  # ns
    annotations: Mapping[str, str]


class Binding(NamedTuple):
    """A PersistentVolume that has or had a claim."""

    handle: str
    claim: str
    since: int = 0  # ns, by the clock of Kubernetes; 0 if unknown
    is_bound: bool = True  # False once it is released


class KubernetesClaims(Protocol):
    """The claims of Kubernetes, each named NAMESPACE/NAME. Reading raises `DfsError`."""

    async def read(self, claim: str) -> tuple[str, int, Mapping[str, str]] | None:
        """Return the fields of `ClaimFacts`, or None if the claim does not exist."""

    async def bindings(self) -> Sequence[tuple[str, str, int, bool]]:
        """Return the fields of each `Binding` of the driver's volumes."""

    async def notify(self, claim: str, reason: str, message: str, *, is_warning: bool) -> None:
        """Leave an event on a claim, unless it has this one already."""


@dataclass(frozen=True, slots=True)
class ClaimRestores:
    """How a driver restores claims. `folder` has the backups of a lost cluster."""

    claims: KubernetesClaims
    folder: str = ""
    # The name of this Kubernetes cluster. None refuses all restores, because other clusters that
    # use the same dfs may have the same namespaces.
    cluster: str | None = ""

    async def read(self, claim: str, request: str) -> ClaimFacts | None:
        """Return the claim for which the provisioner has made a request, unless it was deleted."""
        if (found := await self.claims.read(claim)) is None:
            return None
        facts = ClaimFacts(*found)
        is_successor = request.startswith("pvc-") and request != f"pvc-{facts.uid}"
        return None if is_successor else facts

    async def staged(self, volumes: Registry, task: RestoreTask) -> VolumeInfo | None:
        """Return the complete staging volume, or None if the claim needs no backup.

        Until either is known, this raises `Refused` with a code after which the provisioner calls
        again, even for a deleted claim.
        """
        table = OrderTable(volumes.cluster, timeout=volumes.session.deadline)
        staging = ClaimStaging(volumes, task)
        deadline = trio.current_time() + WAIT
        while True:
            report = await table.place(task, await cluster_now(volumes.cluster))
            if (sealed := await staging.sealed()) is not None:
                return sealed
            if report is not None and report.state == NOT_NEEDED:
                return None
            if report is not None and report.state == FAILED:
                await self.claims.notify(task.claim, "RestoreFailed", report.text, is_warning=True)
                raise Refused("UNAVAILABLE", f"the claim is not restored: {report.text}")
            if trio.current_time() >= deadline:
                text = _NO_WORKER if report is None else report.text
                await self.claims.notify(task.claim, "Restoring", text, is_warning=False)
                raise Refused("ABORTED", text)
            await trio.sleep(POLL)


async def find_past_state(
    volumes: Registry, claim: str, text: str, claim_created: int, cluster: str
) -> tuple[VolumeInfo, State]:
    """Return the volume that a claim had at a time, and its last restore point until then."""
    if (moment := annotations.moment_of(text, claim_created)) is None:
        raise InvalidArgument(
            f"the annotation {annotations.TIME} is {text!r}: give a time such as"
            f" {timespec.EXAMPLES}"
        )
    present = {info.name: info for info in await volumes.list() if info.state == CREATED}
    tenures = {name: tenures_of(original_name(i), i.params, cluster) for name, i in present.items()}
    names = newest_first(tenures, claim, moment)
    if not (names and is_state_of(tenures[names[0]], claim, moment)):
        raise NotFound(
            f"no volume that claim {claim} had at {timespec.utc_name(moment)} exists: name the"
            f" right claim in {annotations.CLAIM}, or use {annotations.BACKUP}"
        )
    source = present[names[0]]
    points = await volumes.read(partial(read_restore_points, info=source))

    def own(states: list[State]) -> list[State]:
        return [state for state in states if is_state_of(tenures[source.name], claim, state.time)]

    points = points._replace(history=own(points.history), snapshots=own(points.snapshots))
    return source, points.find(timespec.exact_name(moment), await cluster_now(volumes.cluster))

"""What the CSI driver needs to know of claims, and does not get in its calls."""

from collections.abc import Mapping
from datetime import datetime

import trio

from dfs.base.clock import Clock
from dfs.kubernetes.api import KubernetesApi, collection
from dfs.kubernetes.claim_events import record_event
from dfs.kubernetes.classes import DRIVER
from dfs.kubernetes.daemons import VOLUMES


class ApiClaims:
    """Implements `dfs.csi.restores.filling.KubernetesClaims`."""

    def __init__(self, api: KubernetesApi, clock: Clock) -> None:
        self._api = api
        self._clock = clock

    async def read(self, claim: str) -> tuple[str, int, Mapping[str, str]] | None:
        """Return the UID, the time of creation in ns, and the annotations of NAMESPACE/NAME."""
        namespace, _, name = claim.partition("/")
        path = collection(namespace, "persistentvolumeclaims").member(name)
        found = await trio.to_thread.run_sync(self._api.get, path, abandon_on_cancel=True)
        if found is None:
            return None
        metadata = found["metadata"]
        created = _end_of_second(metadata["creationTimestamp"])
        return metadata["uid"], created, metadata.get("annotations", {})

    async def bindings(self) -> list[tuple[str, str, int, bool]]:
        """Return the handle, the claim, the time and the validity of each binding of the driver."""
        return await trio.to_thread.run_sync(self._bindings, abandon_on_cancel=True)

    def _bindings(self) -> list[tuple[str, str, int, bool]]:
        found = []
        for volume in self._api.items(VOLUMES):
            csi = volume["spec"].get("csi", {})
            status = volume.get("status", {})
            if csi.get("driver") == DRIVER and status.get("phase") in ("Bound", "Released"):
                if (claim := volume["spec"].get("claimRef")) is None:
                    continue  # An administrator is just making it available again.
                since = _end_of_second(status.get("lastPhaseTransitionTime", ""))
                name = f"{claim['namespace']}/{claim['name']}"
                found.append((csi["volumeHandle"], name, since, status["phase"] == "Bound"))
        return found

    async def notify(self, claim: str, reason: str, message: str, *, is_warning: bool) -> None:
        """Leave an event on a claim."""
        await record_event(self._api, self._clock, claim, reason, message, is_warning=is_warning)


def _end_of_second(stamp: str) -> int:
    """Return the latest time in ns that a timestamp of Kubernetes can mean, or 0 for ""."""
    return (int(datetime.fromisoformat(stamp).timestamp()) + 1) * 10**9 - 1 if stamp else 0

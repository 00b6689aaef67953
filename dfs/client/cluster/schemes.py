"""Enables an erasure coding scheme in the cluster map, before the first volume uses it."""

from dfs.base.ids import Scheme
from dfs.client.connect import Cluster
from dfs.client.membership import Membership
from dfs.cluster.map import ROLES
from dfs.errors import Busy, Forbidden, StaleEpoch

ATTEMPTS = 10


async def enable_scheme(
    cluster: Cluster, scheme: Scheme, *, force: bool = False, timeout: float = 10.0
) -> None:
    """Return once the cluster's map has a table for the scheme that survives the loss of a host.

    With `force`, any table will do. That is for received data, whose chunk IDs cannot change.

    This is idempotent, works during a transition, and leaves staged changes staged. The voters
    accept a map only as the successor of the one that was checked, so a race repeats the checks.
    `timeout` limits each request, in seconds. Raises `ConfigError` with the reason for a refusal,
    `Forbidden` if a new scheme lacks an operator's credential, and `NoQuorum` or `Busy` if the call
    should be repeated later.
    """
    members = Membership(cluster, timeout=timeout)
    await cluster.refresh_map()
    for _ in range(ATTEMPTS):
        present = cluster.get_map()
        if not force:
            present.check_scheme(scheme)
        if scheme in present.schemes:
            return
        if not present.schemes:
            gone = {number for role in ROLES for number in present.out(role)}
            gone.update(present.transition.leaving if present.transition else ())
            await members.require_upgraded(present, "erasure coding cannot be enabled", gone)
        try:
            await members.propose(
                present.with_scheme(scheme, force=force), f"enable erasure coding {scheme}"
            )
        except StaleEpoch:
            continue  # `propose` has fetched the map that came first
        except Forbidden as e:
            raise Forbidden(
                f"erasure coding {scheme} is not enabled in this cluster yet, which only an"
                f" operator may do: ask one to run `dfs cluster erasure --enable {scheme}` ({e})"
            ) from e
    raise Busy(f"the cluster map kept changing while {scheme} was being enabled: try again")

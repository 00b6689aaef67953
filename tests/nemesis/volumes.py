"""The volumes of a run: their creation, and the reading of all that they hold at the end."""

from collections.abc import Sequence

from dfs.blocking import open_volume
from tests.nemesis.clients import ClientMachine
from tests.nemesis.history import Ledger, Period
from tests.nemesis.nodes import SupervisedCluster
from tests.nemesis.programs import (
    bank,
    modelled,
    objects,
    pages,
    postgres,
    repository,
    service,
    spool,
)
from tests.nemesis.programs.workplace import sync_directory
from tests.support.release_trees import is_release

MODELLED_VOLUMES = ("pair", "single", "exclusive")
SETTINGS = {
    "shared": (),
    "apart": (),
    "db": ("--history", "none"),
    "replicated": ("--history", "none"),
    "coded": ("--history", "none", "--erasure", "2+1"),
    **dict.fromkeys(MODELLED_VOLUMES, ("--history", "none")),
}
PROGRAMS = {"shared": (bank, spool, repository), "apart": (service,), "db": (postgres, pages)}
PROGRAMS |= dict.fromkeys(MODELLED_VOLUMES, (modelled,))


def used_by(clients: Sequence[ClientMachine]) -> list[str]:
    return [
        name
        for name in SETTINGS
        if any(name == each.role.volume or f"objects:{name}" in each.programs for each in clients)
    ]


def create(cluster: SupervisedCluster, name: str, block: str = "") -> None:
    """`block` is the file system of the database's volume, if that is a block volume."""
    kind = ("--block", "1GiB", "--fs-type", block) if block and name == "db" else ()
    cluster.admin("volume", "create", name, *SETTINGS[name], *kind)
    if name in PROGRAMS:
        root = cluster.mount(name, cluster.rig.base / name / "mount", "--exclusive")
        for program in PROGRAMS[name]:
            program.prepare(root)
        sync_directory(root)
        cluster.umount(root)


def audit(
    cluster: SupervisedCluster, ledger: Ledger, name: str, snapshots: dict[str, Period]
) -> None:
    """Read a volume and its snapshots through a new client."""
    views = {None: ledger}
    for snapshot, taken in snapshots.items():
        views[snapshot] = Ledger(ledger.directory, ledger.machine, as_of=taken)
    if name in PROGRAMS:
        # COMPAT(0.7): its mounts are soft by default, and always have `.snapshots`.
        option = "--hard" if is_release(cluster.tree) else "--snapshots"
        root = cluster.mount(name, cluster.rig.base / name / "mount", option)
        for snapshot, view in views.items():
            for program in PROGRAMS[name]:
                program.audit(view, root / ".snapshots" / snapshot if snapshot else root)
        cluster.umount(root)
    else:
        for snapshot, view in views.items():
            with open_volume(cluster.file, name, mode="ro", at=snapshot) as volume:
                objects.audit(view, volume, name)

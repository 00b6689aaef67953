"""The commands that remedy each health check. The alternatives for a subject come safest first.

A *subject* is the thing that a check complains about, such as a node or a volume. `when` states a
condition that the operator must confirm before running the command.
"""

from collections.abc import Iterator
from functools import partial

from dfs.client.capacity import is_full
from dfs.cluster.address import is_local, is_nowhere
from dfs.cluster.disks import owner_of
from dfs.cluster.erasure.stripes import refusal
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterNode
from dfs.daemon.datadir import PROGRAMS
from dfs.daemon.workers import PAUSED
from dfs.monitor.health.kubernetes_advice import pod_of, revive_pod
from dfs.monitor.health.protection_checks import proposed_weights
from dfs.monitor.health.rotation_checks import finish_rotation_advice
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.report import Advice

_REFILLS = {CHUNK: "catch-up", METADATA: "anti-entropy"}  # the workers that fetch missing copies
_SWITCHES = {"SCRUB_OFF": ("--scrub-period", "7d"), "SELF_HEALING_OFF": ("--out-after", "15m")}
_NO_BACKUP = "no backup or old disk has its data"


def advise(seen: ClusterObservation, code: str, subjects: list[str]) -> Iterator[Advice]:
    """Yield the commands for a raised check."""
    if code in ("DATA_LOST", "HISTORY_DAMAGED"):
        yield from _after_loss(seen, code)
    if code == "CHANGE_STUCK":
        when = "the new layout has too little space, or its new nodes are dead"
        yield Advice("cancel-change", "cluster", ("dfs", "cluster", "cancel"), when=when)
    if code in _SWITCHES:
        yield Advice("switch-on", "cluster", ("dfs", "cluster", "set", *_SWITCHES[code]))
    if code == "DISKS_UNEVEN":
        yield from _reweigh(seen)
    if code in ("HISTORY_NO_BUDGET", "HISTORY_LARGE", "HISTORY_SHORT"):
        yield from _fit_history(seen, code, set(subjects))
    if code == "ROTATION_UNFINISHED":
        yield from map(finish_rotation_advice, subjects)
    if code == "UPGRADE_UNFINISHED" and "cluster" in subjects:
        when = "you will not downgrade"
        yield Advice("finish-upgrade", "cluster", ("dfs", "cluster", "upgrade"), when=when)
    if code == "VOLUME_LEFT_BEHIND":
        for name in subjects:
            yield Advice("delete-volume", name, ("dfs", "volume", "delete", name))
    for node in seen.map.nodes:
        if node.name not in subjects:
            continue
        if code in ("NODE_DOWN", "NODE_UNRESPONSIVE", "DISK_FAILED"):
            yield from _revive(seen, node, code)
        elif code in ("DISK_FULL", "DISK_NEAR_FULL"):
            yield from _make_room(seen, node)
        elif code in ("RECOVERING", "WORKER_PAUSED"):
            yield from _run_workers(seen, node, code)


def _fit_history(seen: ClusterObservation, code: str, subjects: set[str]) -> Iterator[Advice]:
    command = "dfs", "volume", "set"
    for volume in seen.volumes:
        if (name := volume.name) not in subjects:
            continue
        if code == "HISTORY_SHORT":
            if volume.history and volume.history.budget:
                argv = *command, "--history-budget", "SIZE", name
                when = "the budget is too small, and the disks have room"
                yield Advice("raise-history-budget", name, argv, when=when)
            argv = *command, "--history", "POLICY", name
            yield Advice("shorten-history", name, argv, when="less history is enough")
        else:
            fits = code == "HISTORY_NO_BUDGET" and volume.history is not None
            argv = *command, "--history-budget", "auto", name
            when = "" if fits else "the restore points beyond that budget may expire"
            yield Advice("set-history-budget", name, argv, when=when)


def _reweigh(seen: ClusterObservation) -> Iterator[Advice]:
    for number, weight in proposed_weights(seen).items():
        name = seen.map.name_of(number)
        argv = "dfs", "cluster", "node", "weight", "--role", "chunk", name, f"{weight:g}"
        when = "its size is all for dfs (then run `dfs cluster plan`)"
        yield Advice("set-weight", name, argv, when=when)


def _revive(seen: ClusterObservation, node: ClusterNode, code: str) -> Iterator[Advice]:
    """Yield the commands that restart a node's broken daemons, then those that replace them."""
    name = node.name
    model = seen.availability()
    advice_on_host = partial(Advice, subject=name, host=node.host)
    roles = [r for r in ROLES if node.address(r) and not is_nowhere(node.address(r))]
    broken = [role for role in roles if (node.number, role) not in model.working]
    if pod := pod_of(node):
        yield from revive_pod(name, pod, code)
    elif broken and code != "DISK_FAILED":
        action = "start" if code == "NODE_DOWN" else "restart"
        if seen.uses_systemd or not is_local(node.address(broken[0])):
            units = (f"dfs-{PROGRAMS[role]}@{name}" for role in broken)
            yield advice_on_host(action, argv=("systemctl", action, *units))
        else:
            if action == "restart":
                yield advice_on_host(action, argv=("dfs", "cluster", "down", name))
            yield advice_on_host("start", argv=("dfs", "cluster", "up", name))
    # Replacements and removals are advised only while a majority of the voters works.
    if not model.can_change_map():
        return
    if node.metadata_addr and node.number in seen.map.leaving:
        if CHUNK in broken or any(node.number in seen.awaited_by(d) for d in seen.daemons()):
            removal = "dfs", "cluster", "node", "remove", "--lost", name
            when = "its broken daemons are stopped and lost for good (then run `dfs cluster plan`)"
            yield Advice("remove-node", name, removal, when=when)
    elif pod:
        return  # A replacement has several steps, to which the remedy refers.
    elif broken == [CHUNK]:
        path = seen.disk_path(node.number, CHUNK) or "its path"
        when = f"the disk has failed, and a new one is mounted at {path} (keep the old one)"
        yield advice_on_host(
            "replace-disk", argv=("dfs", "node", "disk", "replace", name), when=when
        )
        if not node.metadata_addr and _is_dispensable(seen, node):
            argv = "dfs", "node", "disk", "remove", "--lost", name
            yield advice_on_host("remove-disk", argv=argv, when="the disk will not be replaced")
    elif broken:
        when = "its metadata disk is lost for good (then run `dfs cluster plan`)"
        replacement = "dfs", "cluster", "node", "replace", name, "NEW"
        yield Advice("replace-node", name, replacement, when=when)


def _is_dispensable(seen: ClusterObservation, disk: ClusterNode) -> bool:
    """Whether all data is known to be readable without a disk, and the others can replace it."""
    m = seen.map
    if seen.unaudited or seen.failures or any(audit.awaited for audit in seen.audits.values()):
        return False
    others = [node for node in m.chunkservers() if node != disk]
    enough = len({node.host for node in others}) >= min(m.n, m.count_hosts(CHUNK))
    fits = not any(refusal(others, scheme) for scheme in m.schemes)
    return enough and fits and len(others) >= m.copies(CHUNK)


def _make_room(seen: ClusterObservation, node: ClusterNode) -> Iterator[Advice]:
    yield Advice("collect", node.name, ("dfs", "gc", "run"), when="you have deleted data")
    if pod_of(node):
        return
    status = seen.answers.get((node.number, CHUNK))
    if isinstance(status, dict) and (is_full(CHUNK, status) or status.get("disk_level") != "ok"):
        argv = "dfs", "node", "disk", "add", owner_of(node), "PATH"
        yield Advice("add-disk", node.name, argv, node.host, "a new disk is mounted at PATH")


def _run_workers(seen: ClusterObservation, node: ClusterNode, code: str) -> Iterator[Advice]:
    command = ("dfs", "node", "workers", node.name)
    lacking = seen.lacking()
    for daemon in seen.daemons():
        workers = daemon.status.get("workers", ()) if daemon.number == node.number else ()
        for worker, state, *_ in workers:
            if code == "WORKER_PAUSED":
                if state == PAUSED:
                    yield Advice("resume-worker", node.name, (*command, "--resume", worker))
            elif worker == _REFILLS[daemon.role] and lacking[node.number, daemon.role]:
                argv = *command, "--run", worker
                yield Advice("run-worker", node.name, argv, when="it is not fetching yet")


def _after_loss(seen: ClusterObservation, code: str) -> Iterator[Advice]:
    yield Advice("list-lost", "cluster", ("dfs", "fsck", "--lost"))
    if code == "HISTORY_DAMAGED":
        yield Advice("collect", "cluster", ("dfs", "gc", "run"), when="that lists nothing")
        return
    for path in sorted(seen.lost_files):
        yield Advice("delete-file", path, ("dfs", "rm", path), when=_NO_BACKUP)
    for volume in seen.volumes:
        if seen.has_unnamed_loss(volume):
            repair = "dfs", "fsck", "--repair", volume.name
            yield Advice("repair", volume.name, repair, when="no program uses the volume")
        for name in volume.health.damaged_snapshots:
            argv = "dfs", "snapshot", "delete", volume.name, name
            when = f"{_NO_BACKUP}, and you do not need its other files"
            yield Advice("delete-snapshot", f"{volume.name}@{name}", argv, when=when)

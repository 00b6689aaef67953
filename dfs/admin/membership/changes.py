"""Applies staged membership changes to a running cluster, and waits for them to finish.

An operator first *stages* edits, such as a new node or weight. Applying them creates a new cluster
map, whose version number is its *epoch*. If data must move, that map begins a *transition*, which
the cluster completes in the background. A node's *weight* determines its share of the data. A
*provisional* weight stands in until the new chunkserver runs and reports the size of its disk.
"""

import errno
import logging
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from dfs.admin.access.invitations import accept, invite
from dfs.admin.access.node_credentials import read, store
from dfs.admin.local import ClusterDir, format_node
from dfs.admin.membership.members import change_blockers, describe_transition, membership
from dfs.admin.membership.move_room import lack_of_room
from dfs.admin.nodes import statuses, wait_for_ping
from dfs.admin.processes import LOCK_TIMEOUT, start
from dfs.admin.storage.disk_sizes import running_sizes
from dfs.base.formatting import count, human_size
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reason
from dfs.client.membership import Membership
from dfs.cluster.address import is_local, is_nowhere
from dfs.cluster.changes.change_plan import spelling_after
from dfs.cluster.changes.edits import Add, Edit, Replace, SetWeight, UnmeasuredNode
from dfs.cluster.map import CHUNK, ROLES, ClusterMap, ClusterNode
from dfs.cluster.sizing import differs, weight_by_size
from dfs.daemon.datadir import MARKER
from dfs.errors import ConfigError, DfsError

log = logging.getLogger(__name__)

START_TIMEOUT = 30.0  # seconds for nodes that start by themselves
PASTE_TIMEOUT = 600.0  # seconds for nodes that the operator starts on another machine
_POLL = 1.0  # seconds
_REPEAT = "No data has moved yet; when the new nodes are running, run: dfs cluster apply --epoch {}"
_BEGUN = "The change has begun; when the new nodes are running, run: dfs cluster wait"


async def apply(
    file: Path,
    epoch: int,
    *,
    timeout: float,
    wait: float,
    start_timeout: float | None,
    progress: Callable[[str], None] | None = None,
    force: bool = False,
) -> ClusterMap:
    """Apply the staged edits, starting with the map of `epoch`, and start new local nodes.

    All times are seconds. `timeout` limits each step that needs a quorum, and `start_timeout` the
    start of new nodes. `wait` limits the wait for the end of the change; 0 does not wait.
    `progress` receives descriptions of the remaining work. With `force`, the change begins even if
    its data does not seem to fit. Returns the newest map.

    New nodes are first added with weight 0, and the transition starts only when they answer. A node
    that never starts therefore blocks nothing. The exception is a replacement that reuses the old
    node's address. It can only join as the old node leaves, so its transition starts first.
    `nodes.served_before` lets it start empty, because no majority has recorded a boot number for
    it.
    """
    directory = ClusterDir.of_file(file)
    async with membership(file, timeout) as (cluster, members):
        present = await members.newest()
        edits = (await members.staged()).edits
        _check_directories(directory, present, edits)
        for warning in spelling_after(present, edits):
            log.warning(warning)
        # An earlier run may have ended after its nodes joined and before they started.
        if present.epoch + 1 == epoch and (empty := _gaining_weight(present, edits)):
            advice = _REPEAT.format(epoch)
            await _wait_for_nodes(cluster, empty, advice, start_timeout or START_TIMEOUT)
        names = await members.join(epoch)
        if names:
            newest = cluster.get_map()
            log.info(f"epoch {newest.epoch}: {', '.join(names)} joined, without data yet")
            epoch = newest.epoch + 1
            nodes = [node for node in newest.nodes if node.name in names]
            await _start_and_wait(directory, cluster, nodes, start_timeout, _REPEAT.format(epoch))
            if not (await members.staged()).edits:
                log.info("done: the new nodes receive no data while their weight is 0")
                return newest
            edits = (await members.staged()).edits
            if _only_advanced(newest, later := await members.newest()):
                epoch = later.epoch + 1
        if weights := await _weights_by_size(cluster, edits):
            edits = (await members.settle_weights(weights)).edits
        before = cluster.get_map()
        check_room = before.epoch + 1 == epoch and not force
        if check_room and (problem := await lack_of_room(cluster.rpc, before, edits)):
            raise ConfigError(
                f"{problem}, so no data was moved: delete data or stage more capacity. If this"
                f" estimate is wrong, run: dfs cluster apply --force --epoch {epoch}"
            )
        new = await members.begin(epoch)
        log.info(f"epoch {new.epoch}: the change has begun")
        _save_map(directory, new)
        # A replacement with the old node's address could not join before the old node left.
        known = {node.number for node in before.nodes}
        if late := [node for node in new.nodes if node.number not in known]:
            await _start_and_wait(directory, cluster, late, start_timeout, _BEGUN)
            if weights := await _weights_by_size(cluster, edits):
                amendment = [SetWeight(name, CHUNK, weight) for name, weight in weights.items()]
                await members.change(await members.newest(), amendment)
        await _wait_for_moved(cluster, before, new, start_timeout or START_TIMEOUT)
        if new.transition is None:
            return new
        if wait:
            return await _wait(cluster, members, wait, progress)
        log.info("the change continues in the background; `dfs cluster status` shows its progress")
        return new


async def _weights_by_size(cluster: Cluster, edits: Sequence[Edit]) -> dict[str, float]:
    """The weights of the running new chunkservers whose provisional weights are wrong."""
    provisional = {e.name: e.weight for e in edits if isinstance(e, SetWeight) and e.by_size}
    new_nodes = [edit.node for edit in edits if isinstance(edit, Add | Replace)]
    newest = cluster.get_map()
    found = {}
    joined = {node.node_id for node in newest.nodes}
    unmeasured = [node for node in new_nodes if isinstance(node, UnmeasuredNode)]
    provisional |= {x.name: x.chunk_weight for x in unmeasured if x.node_id in joined}
    if not provisional:
        return {}
    sizes = await running_sizes(cluster.rpc, newest)
    established = [node for node in newest.nodes if node.name not in provisional]
    for node in (node for node in newest.nodes if node.name in provisional):
        weight = weight_by_size(established, sizes, sizes.get(node.number, 0))
        if weight and differs(weight, provisional[node.name]):
            log.info(
                f"{node.name} gets the weight {weight:g} for its {human_size(sizes[node.number])}"
            )
            found[node.name] = weight
    return found


def _only_advanced(before: ClusterMap, after: ClusterMap) -> bool:
    """Whether a change that was under way has only taken its own steps between two maps."""
    same = after.tables == before.tables and set(after.nodes) <= set(before.nodes)
    return before.transition is not None and same


async def cancel(
    file: Path, *, timeout: float, wait: float, progress: Callable[[str], None] | None = None
) -> ClusterMap:
    """Turn the current change back, and return the newest map. The arguments are as for `apply`."""
    async with membership(file, timeout) as (cluster, members):
        before = await members.newest()
        new = await members.cancel()
        log.info(f"epoch {new.epoch}: the change is cancelled, and its data moves back")
        _save_map(ClusterDir.of_file(file), new)
        for node in before.nodes:
            if any(map(node.weight, ROLES)) and not any(map(new.node(node.number).weight, ROLES)):
                log.info(f"{node.name} stays a drained member: remove it, or undrain it later")
        return await _wait(cluster, members, wait, progress) if wait else new


def _check_directories(directory: ClusterDir, present: ClusterMap, edits: Sequence[Edit]) -> None:
    """Raise `ConfigError` if a new node of this machine would get another node's directory."""
    members = {node.name for node in present.nodes}
    for new in (edit.node for edit in edits if isinstance(edit, Add | Replace)):
        data = directory.path / new.name
        local = is_local(new.metadata_addr or new.chunk_addr)
        if local and new.name not in members and any(data.glob(f"*/{MARKER}")):
            raise ConfigError(
                f"{data} holds the data of an earlier node {new.name}, and a new node needs an"
                " empty directory. Nothing was changed: move it away and repeat the command"
            )


def _gaining_weight(present: ClusterMap, edits: Sequence[Edit]) -> list[str]:
    """The names of the members whose weight the edits raise from 0."""
    raised = {(e.name, e.role) for e in edits if isinstance(e, SetWeight) and e.weight}
    return [
        node.name
        for node in present.nodes
        if any((node.name, role) in raised and not node.weight(role) for role in ROLES)
    ]


def _save_map(directory: ClusterDir, newest: ClusterMap) -> None:
    """Save the map in the directory, if that has one. A failure does not stop the change."""
    if not directory.has_map():
        return
    try:
        directory.adopt(newest)
    except ConfigError as e:
        if isinstance(e.__cause__, OSError) and e.__cause__.errno == errno.EROFS:
            log.info(
                f"{e}. In a container the directory is read-only by design, and no action is needed"
            )
            return
        log.warning(
            f"{e}. The change is not affected: running daemons and clients fetch the map of epoch "
            f"{newest.epoch} themselves. For programs that start here later, fix the error and "
            "run: dfs cluster map --update"
        )


async def update_files(file: Path, timeout: float) -> ClusterMap:
    """Write the newest map and its members' addresses next to a cluster file; return the map."""
    async with membership(file, timeout) as (_, members):
        newest = await members.newest()
    directory = ClusterDir.of_file(file)
    directory.adopt(newest)
    log.info(f"{directory.path}: updated map and cluster.json to epoch {newest.epoch}")
    return newest


async def _start_and_wait(
    directory: ClusterDir,
    cluster: Cluster,
    nodes: Sequence[ClusterNode],
    timeout: float | None,
    advice: str,
) -> None:
    """Start the new local nodes, print join commands for the others, and wait for all of them."""
    newest = cluster.get_map()
    nearby: list[ClusterNode] = []
    if directory.has_map() and directory.local_nodes(newest):
        nearby = [node for node in nodes if is_local(node.metadata_addr or node.chunk_addr)]
        _save_map(directory, newest)
    if nearby:
        directory.become_owner(newest)
        # Two commands may apply the same change. Without the lock, one could rename or empty the
        # temporary file that the other is making the node's marker.
        with directory.locked(LOCK_TIMEOUT):
            for node in nearby:
                data = directory.path / node.name
                format_node(data, newest, node)
                if read(data) is None and (invitation := await invite(cluster, node)):
                    store(data, await accept(invitation))
            await start(directory.path, tuple(node.name for node in nearby), LOCK_TIMEOUT)
    away = [node for node in nodes if node not in nearby]
    seeds = [n.metadata_addr for n in newest.nodes if n.metadata_addr and n not in nodes]
    seeds = [address for address in seeds if not is_nowhere(address)][:2]
    for node in away:
        local = all(is_local(a) for role in ROLES if (a := node.address(role)))
        invitation = None if local else await invite(cluster, node)
        join_args = [node.name, str(invitation)]
        # A node needs no invitation if its addresses are local, or if the cluster has no CA.
        if invitation is None:
            join_args = [node.name, *seeds, "--cluster-id", newest.cluster_id.hex()]
            join_args.append("--dir DIR" if local else "--insecure-listen-any")
        log.info(f"start {node.name} now, on its machine: dfs node join {' '.join(join_args)}")
    timeout = timeout or (PASTE_TIMEOUT if away else START_TIMEOUT)
    await _wait_for_nodes(cluster, [node.name for node in nodes], advice, timeout)


async def _wait_for_nodes(
    cluster: Cluster, names: Sequence[str], advice: str, seconds: float
) -> None:
    """Wait until the nodes answer. Raises `DfsError`, which ends with `advice`."""
    nodes = [node for node in cluster.get_map().nodes if node.name in names]
    end = trio.current_time() + seconds
    failure = ""
    for node in nodes:
        for role in ROLES:
            if not node.address(role):
                continue
            left = max(0.1, end - trio.current_time())
            try:
                await wait_for_ping(cluster.rpc, node, role, timeout=left)
            except DfsError as e:
                failure = f"{node.name} does not answer: {e}"
    if failure:
        raise DfsError(f"{failure}. {advice}")


async def _wait_for_moved(
    cluster: Cluster, before: ClusterMap, new: ClusterMap, seconds: float
) -> None:
    """Wait for each node whose address has changed, and report whether it answers."""
    known = {node.number: node for node in before.nodes}
    leaving = new.transition.leaving if new.transition is not None else ()
    for node in new.nodes:
        old = known.get(node.number, node)
        for role in ROLES:
            if node.address(role) == old.address(role) or node.number in leaving:
                continue
            try:
                await wait_for_ping(cluster.rpc, node, role, timeout=seconds)
            except DfsError as e:
                log.warning(
                    f"{node.name} does not answer at {node.address(role)} yet: "
                    f"{reason(e, node.address(role))}. When its machine has that address, start "
                    "its daemons; they get the new address from the other nodes"
                )
            else:
                log.info(f"{node.name} answers at {node.address(role)}")


async def wait_for_change(
    file: Path, seconds: float, timeout: float, progress: Callable[[str], None] | None = None
) -> ClusterMap:
    """Return the map when no transition is under way; raises `DfsError` after `seconds`."""
    async with membership(file, timeout) as (cluster, members):
        return await _wait(cluster, members, seconds, progress)


async def _wait(
    cluster: Cluster, members: Membership, seconds: float, progress: Callable[[str], None] | None
) -> ClusterMap:
    end = trio.current_time() + seconds
    while True:
        newest = await members.newest()
        comparing: list[str] = []
        if newest.transition is None:
            comparing = await _comparing(cluster, newest)
            if not comparing:
                log.info(f"done: epoch {newest.epoch} is stable")
                await report_lost_chunks(cluster, newest)
                return newest
        if progress is not None:
            progress("; ".join(comparing) or await _remaining(cluster, newest))
        if trio.current_time() > end:
            why = comparing or await change_blockers(cluster) or ["no node reports a cause"]
            raise DfsError(
                f"after {seconds:g} s the change is still under way (epoch {newest.epoch}): "
                f"{'; '.join(why)}. It continues in the background; `dfs cluster status` shows "
                "its progress"
            )
        await trio.sleep(_POLL)


async def _remaining(cluster: Cluster, newest: ClusterMap) -> str:
    """Describe the work that is left of a transition."""
    answers = (await statuses(cluster.rpc, newest)).values()
    left = sum(answer.get("to_move", 0) for answer in answers if isinstance(answer, dict))
    return (f"{count(left, 'chunk')} left; " if left else "") + describe_transition(newest)


async def _comparing(cluster: Cluster, newest: ClusterMap) -> list[str]:
    """Describe the nodes that regained partitions and are still comparing them with replicas."""
    answers = await statuses(cluster.rpc, newest)
    found = []
    for (number, _), answer in sorted(answers.items()):
        waiting = (
            answer.get("sync", {}).get("waiting_partitions", 0) if isinstance(answer, dict) else 0
        )
        if waiting:
            name = newest.node(number).name
            found.append(
                f"{name} is comparing {count(int(waiting), 'partition')} with the other replicas"
            )
    return found


async def report_lost_chunks(cluster: Cluster, newest: ClusterMap) -> None:
    """Warn about chunks that the change could not move because no server has them."""
    answers = await statuses(cluster.rpc, newest)
    lost = [
        f"{newest.node(number).name} is missing {count(answer['lost'], 'chunk')}"
        for (number, _), answer in sorted(answers.items())
        if isinstance(answer, dict) and answer.get("lost")
    ]
    if lost:
        log.warning(
            f"no server has an intact replica of some data ({', '.join(lost)}); it was lost "
            "before this change: `dfs fsck --lost` lists the files"
        )

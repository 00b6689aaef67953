"""Lets a command wait until the voters would accept the removal of a metadata node.

A node without partitions leaves the map in one step, but it may still have the only copy of a
write. The voters refuse that step until the node has handed such copies over
(`metadata/maps/departures.py`). Waiting changes nothing on the node, so it can be interrupted.
"""

import logging
import math

import trio

from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.cluster.address import is_nowhere
from dfs.cluster.map import METADATA, ClusterNode
from dfs.errors import Busy, ConfigError, DeadlineExceeded, DfsError, UnknownMethod, Unreachable
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.rpc.transport import REFUSED
from dfs.wire.methods import hints_rpc, node_rpc

log = logging.getLogger(__name__)

PATIENCE = 90.0  # seconds without progress; a failed attempt and its pause take up to 70 s
POLL_INTERVAL = 0.5


async def await_handover(cluster: Cluster, node: ClusterNode, epoch: int, timeout: float) -> None:
    """Wait until the node has no KV entries to hand over under the map of `epoch`.

    A node that the cluster cannot reach counts as dead. Raises `ConfigError` without progress.
    """
    give_up = f"to give this data up, stop {node.name} and remove it with --lost"
    least = math.inf
    deadline = trio.current_time() + PATIENCE
    while True:
        try:
            left, _ = await calls.call(
                cluster.rpc,
                node.metadata_addr,
                hints_rpc.REMAINING,
                (),
                timeout=timeout,
                epoch=epoch,
            )
        except UnknownMethod:  # COMPAT(0.4)
            return
        except (Unreachable, DeadlineExceeded) as e:
            is_stopped = REFUSED in e.details or is_nowhere(node.metadata_addr)
            if is_stopped or not await _others_reach(cluster, node, timeout):
                return
            obstacle = f"other nodes reach it, but this command does not: {e}"
        except Busy as e:
            obstacle = str(e)
        else:
            if left.node != node.number:  # Its replacement has the address.
                return
            if left.has_doubtful:
                raise ConfigError(
                    f"{node.name} keeps values that may have been deleted: list them with `dfs"
                    " hints doubtful`, run `dfs hints restore` or `dfs hints discard`, and repeat"
                    f" the command; {give_up}"
                )
            total = left.partitions + left.hints
            if not total:
                return
            obstacle = (
                f"{count(left.partitions, 'partition')} and {count(left.hints, 'hint')} remain"
            )
            if least == math.inf:
                log.info("waiting for %s to hand over its KV entries: %s", node.name, obstacle)
            if total < least:
                least = total
                deadline = trio.current_time() + PATIENCE
        if trio.current_time() >= deadline:
            raise ConfigError(
                f"{node.name} may have the only copy of KV writes ({obstacle}): start the nodes"
                " that are down, or run `dfs hints drop` for those in `dfs hints list`, and repeat"
                f" the command; {give_up}"
            )
        await trio.sleep(POLL_INTERVAL)


async def _others_reach(cluster: Cluster, node: ClusterNode, timeout: float) -> bool:
    """Whether the node is up in the gossip of most other metadata nodes that answer."""

    async def is_up_at(address: str) -> bool:
        reply, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=timeout)
        silent = {(number, role) for number, role, _, _ in reply.status.get("unreachable", ())}
        return "unreachable" in reply.status and (node.number, METADATA) not in silent

    others = [x.metadata_addr for x in cluster.get_map().nodes if x.number != node.number]
    answers = await all_answers(list(filter(None, others)), is_up_at)
    views = [answer for answer in answers.values() if not isinstance(answer, DfsError)]
    return 2 * sum(views) > len(views)

"""Delays the removal of a metadata node that no transition would wait for.

A node without partitions leaves the map in one step, but it may still have the only copy of a
write. `metadata/sync/README.md` describes the handover of such copies.
"""

import logging
import math

import trio

from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.cluster.map import ClusterNode
from dfs.errors import Busy, ConfigError, DeadlineExceeded, UnknownMethod, Unreachable

log = logging.getLogger(__name__)

PATIENCE = 90.0  # seconds without progress; a failed attempt and its pause take up to 70 s
POLL_INTERVAL = 0.5


async def await_handover(cluster: Cluster, node: ClusterNode, epoch: int, timeout: float) -> None:
    """Wait until the node has no KV entries to hand over under the map of `epoch`.

    An unresponsive node counts as dead. Raises `ConfigError` if the handover makes no progress.
    """
    give_up = f"to give this data up, stop {node.name} and remove it with --lost"
    least, deadline = math.inf, trio.current_time() + PATIENCE
    while True:
        try:
            (number, partitions, hints, is_doubtful), _ = await cluster.rpc.call(
                node.metadata_addr, "hints.backlog", timeout=timeout, epoch=epoch
            )
        except (Unreachable, DeadlineExceeded, UnknownMethod):  # COMPAT(0.4): the last one
            return
        except Busy as e:
            obstacle = str(e)
        else:
            if number != node.number:  # Its replacement has the address.
                return
            if is_doubtful:
                raise ConfigError(
                    f"{node.name} keeps values that may have been deleted: list them with `dfs"
                    " hints doubtful`, run `dfs hints restore` or `dfs hints discard`, and repeat"
                    f" the command; {give_up}"
                )
            if not partitions and not hints:
                return
            obstacle = f"{count(partitions, 'partition')} and {count(hints, 'hint')} remain"
            if least == math.inf:
                log.info("waiting for %s to hand over its KV entries: %s", node.name, obstacle)
            if partitions + hints < least:
                least, deadline = partitions + hints, trio.current_time() + PATIENCE
        if trio.current_time() >= deadline:
            raise ConfigError(
                f"{node.name} may have the only copy of KV writes ({obstacle}): start the nodes"
                " that are down, or run `dfs hints drop` for those in `dfs hints list`, and repeat"
                f" the command; {give_up}"
            )
        await trio.sleep(POLL_INTERVAL)

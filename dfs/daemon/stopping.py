"""When a daemon obeys the signal to stop.

A reboot of a Kubernetes node sends SIGTERM to all containers at once. Programs then still save
their state, and this daemon may have the only replica. If `VARIABLE` names its machine, the daemon
therefore puts off SIGTERM until that machine's mounts have ended (`dfs.mounts.stop_order`). SIGINT
always stops it at once, and the pod's `preStop` hook sends that signal in an ordinary restart.
"""

import logging
import os
import signal
from collections.abc import Callable

import trio

from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.system.systemd import STOPPING, notify
from dfs.wire.methods import node_rpc

log = logging.getLogger("dfs.daemon")

VARIABLE = "DFS_OUTLIVE_MOUNTS_OF"
MAX_WAIT = 85.0  # seconds; mounts give their programs 75, and systemd kills everything after 90
POLL = 1.0  # seconds
TIMEOUT = 10.0  # seconds for the reply of a metadata daemon


async def cancel_on_signal(
    scope: trio.CancelScope,
    endpoint: RpcEndpoint,
    get_map: Callable[[], ClusterMap],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Cancel the daemon's `scope` when it should stop. Runs until cancelled."""

    def stop(number: int) -> None:
        log.info("stopping: %s", signal.Signals(number).name)
        notify(STOPPING)
        scope.cancel()

    async def stop_after_mounts() -> None:
        log.info("SIGTERM: serving until the mounts of %s have ended", machine)
        with trio.move_on_after(MAX_WAIT):
            while await _has_mounts(endpoint, get_map(), machine):  # noqa: ASYNC110 - other daemons send no event when a mount leaves
                await trio.sleep(POLL)
        stop(signal.SIGTERM)

    machine = os.environ.get(VARIABLE, "")
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        if not machine:  # A second signal then kills a daemon that is slow to stop.
            stop(await anext(signals))
            return
        # In a container, a second signal is usual: kubelet sends one after the hook, and the
        # container's first process passes on its own.
        async with trio.open_nursery() as nursery:
            async for number in signals:
                if number == signal.SIGINT:
                    stop(number)
                elif not (scope.cancel_called or nursery.child_tasks):
                    nursery.start_soon(stop_after_mounts)


async def _has_mounts(endpoint: RpcEndpoint, cluster: ClusterMap, machine: str) -> bool:
    """Whether a mount of the machine is connected to this daemon or to any metadata daemon.

    A mount connects to a chunkserver only when it needs it, but always has its volume's leader.
    """
    answers = [endpoint.has_mounts_of(machine)]

    async def ask(address: str) -> None:
        try:
            request = node_rpc.NodeMountedRequest(machine)
            reply, _ = await calls.call(
                endpoint, address, node_rpc.MOUNTED, request, timeout=TIMEOUT
            )
            answers.append(reply.connected)
        except DfsError as e:
            log.debug("%s does not report its mounts: %s", address, e)

    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            if address := node.address(METADATA):
                nursery.start_soon(ask, address)
    return any(answers)

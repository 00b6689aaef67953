"""The failover controller; README.md has its rules and their reasons.

Three tasks run side by side, so that a slow action cannot look like an outage: one watches the
nodes, one surveys the fences in dfs, and one acts on what they have seen.

A *fence* evicts a node's clients from one volume, and refuses new ones. To *move* a pod is to fence
its node off the pod's volumes and then delete the pod, so that Kubernetes recreates it elsewhere. A
node has *failed* if it is NotReady without the out-of-service taint, and is *lost* once `NodeWatch`
decides that its pods should move. An *obstacle* is a reason not to act, or "".
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from math import inf

import trio

from dfs.base.clock import Clock
from dfs.base.formatting import count
from dfs.client.check.clients import fence_host, host_silence, lift_fence
from dfs.client.connect import Cluster
from dfs.client.opening import list_volumes
from dfs.client.registry import CREATED
from dfs.errors import DfsError, NotFound
from dfs.kubernetes.failover.node_watch import MASS_GRACE, MountActivity, NodeHealth, NodeWatch
from dfs.kubernetes.failover.pods import FailoverPod, sharing_obstacles
from dfs.kubernetes.failover.requests import WATCH_SECONDS, FailoverRequests
from dfs.monitor.fences import FenceSurvey, FenceTracker
from dfs.monitor.volumes import SESSION_TIMEOUT
from dfs.volume.grants.host_fences import session_host

log = logging.getLogger(__name__)

NODE_PAUSE = 2.0  # seconds from one watch or list of the nodes to the next, at least
LIST_PAUSE = 120.0  # seconds between lists in any case, because the cache of watches can be stuck
NODE_COST = 0.01  # further seconds for each node, which limits the load on the API server
MAX_DELAY = 8.0  # seconds for which a list may be late before that counts as an outage
SURVEY_PAUSE = 10.0  # seconds
ACTION_PAUSE = 1.0  # seconds
IDLE_PAUSE = 30.0  # seconds until a node is examined again if none of its pods is about to move
RECONNECT_AFTER = 60.0  # seconds of an unavailable cluster; the credential may have been rotated
TIMEOUT = 5.0  # seconds for a volume without a quorum
PARALLEL = 32  # requests to dfs
_MANY_FAILED = (
    "more than a third of the nodes have failed at once; the pods move after"
    f" {MASS_GRACE:g} s if dfs has lost the node too"
)


@dataclass(frozen=True, slots=True)
class FailoverOptions:
    """The options of `dfs kubernetes-failover`."""

    automatic: Callable[[], bool]  # the default for pods without the annotation
    claims_only: bool = False  # Other machines use the cluster too, and may have the same names.


class FailoverController:
    """Keeps no state that matters, so any number of controllers may run at once."""

    def __init__(self, requests: FailoverRequests, options: FailoverOptions, clock: Clock) -> None:
        self._requests = requests
        self._options = options
        self._clock = clock
        self._watch = NodeWatch()
        self._version = ""  # at which the nodes are as `_watch` has them; "" calls for a list
        self._next_list = -inf
        self._survey: FenceSurvey | None = None  # None before the first one, and after a failure
        self._next_look: dict[str, float] = {}  # by node
        self._explained: dict[str, set[str]] = {}  # by node: what was recorded in this failure
        # By node that is out of service: the survey on the basis of which it was last fenced.
        self._fenced_after: dict[str, FenceSurvey] = {}
        self._left_broken: set[str] = set()  # UIDs of reported pods that have had their event
        self._problems: dict[str, str] = {}  # by activity, to log each problem once

    async def run(self, connect: Callable[[], AbstractAsyncContextManager[Cluster]]) -> None:
        """Run until cancelled."""

        async def serve() -> None:
            async with connect() as cluster, trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_acting, cluster)
                await self._keep_surveying(cluster)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_watching)
            while True:
                await self._attempt("connect to dfs", serve)
                self._survey = None
                self._watch.note_outage(self._clock.monotonic())
                await trio.sleep(NODE_PAUSE)

    async def _attempt(self, activity: str, step: Callable[[], Awaitable[None]]) -> bool:
        """Run a step that will be repeated, and return whether it has succeeded."""
        try:
            await step()
        except DfsError as e:
            if self._problems.get(activity) != str(e):
                log.warning("cannot %s: %s", activity, e)
            self._problems[activity] = str(e)
            return False
        self._problems.pop(activity, None)
        return True

    # ------------------------------------------------------------------------------ observing

    @property
    def _node_pause(self) -> float:
        return NODE_PAUSE + NODE_COST * len(self._watch.nodes)

    def _is_late(self) -> bool:
        """Whether the list of nodes is too old to act on."""
        age = self._clock.monotonic() - self._watch.listed_at
        return age > self._node_pause + max(self._node_pause, WATCH_SECONDS) + MAX_DELAY

    async def _keep_watching(self) -> None:
        """If the role of this controller allows no watch, each pass lists the nodes."""
        while True:
            due = trio.current_time() + self._node_pause
            if self._version and not await self._attempt("watch the nodes", self._watch_nodes):
                self._version = ""
            await self._attempt("list the nodes", self._observe_nodes)
            await trio.sleep_until(due)

    async def _watch_nodes(self) -> None:
        self._version = await self._requests.watch_nodes(self._watch.nodes, self._version)

    async def _observe_nodes(self) -> None:
        """Check that the API server works, and list the nodes if they have changed."""
        asked_at = self._clock.monotonic()
        version = await self._requests.nodes_version()
        nodes = [*self._watch.nodes.values()]
        if not self._version or asked_at >= self._next_list:
            nodes = await self._requests.nodes()
            self._version = version
            self._next_list = asked_at + LIST_PAUSE
        if self._watch.nodes and self._is_late():
            self._watch.note_outage(self._clock.monotonic())
        self._watch.observe(nodes, asked_at, self._clock.monotonic())

    async def _keep_surveying(self, cluster: Cluster) -> None:
        """Return when the cluster has been unavailable for a while."""
        tracker = FenceTracker(cluster)
        available_at = self._clock.monotonic()

        async def survey() -> None:
            self._survey = await tracker.survey()
            self._left_broken &= {uid for pods in self._survey.fenced_pods.values() for uid in pods}

        while self._clock.monotonic() - available_at < RECONNECT_AFTER:
            if not await self._attempt("read the fences", survey):
                self._survey = None
            if self._survey is not None and self._survey.has_quorum:
                available_at = self._clock.monotonic()
            else:
                self._watch.note_outage(self._clock.monotonic())
            await trio.sleep(SURVEY_PAUSE)

    # ------------------------------------------------------------------------------ acting

    async def _keep_acting(self, cluster: Cluster) -> None:
        while True:
            await trio.sleep(ACTION_PAUSE)
            if self._is_late():
                continue
            nodes = self._watch.nodes
            failed = {name for name, node in nodes.items() if node.failed}
            self._explained = {name: self._explained.get(name, set()) for name in failed}
            self._next_look = {name: at for name, at in self._next_look.items() if name in failed}
            self._fenced_after = {n: s for n, s in self._fenced_after.items() if s is self._survey}
            async with trio.open_nursery() as nursery:
                for node in filter(self._needs_attention, nodes.values()):
                    step = partial(self._handle, cluster, node)
                    nursery.start_soon(self._attempt, f"handle node {node.name}", step)

    def _needs_attention(self, node: NodeHealth) -> bool:
        if not node.ready or node.out_of_service:
            return True
        survey = self._survey
        host = session_host(node.name)
        return survey is not None and (host in survey.fences or host in survey.fenced_pods)

    async def _handle(self, cluster: Cluster, node: NodeHealth) -> None:
        survey = self._survey
        if node.failed:
            await self._examine(cluster, node)
        elif survey is None:
            return
        elif node.out_of_service:
            await self._fence_everywhere(cluster, node, survey)
        else:
            await self._lift_fences(cluster, node, survey)
            await self._restart_broken_pods(cluster, node, survey)

    async def _examine(self, cluster: Cluster, node: NodeHealth) -> None:
        """Move the pods of a node that is NotReady, if it is lost."""
        if self._clock.monotonic() < self._next_look.get(node.name, -inf):
            return
        if self._survey is None and self._watch.is_settled(self._clock.monotonic()):
            return  # The first survey has neither ended nor failed.
        pods = await self._requests.pods_on(node)
        automatic = self._options.automatic()
        obstacles = {pod: pod.move_obstacle(node, automatic=automatic) for pod in pods}
        for pod in filter(obstacles.get, pods):
            await self._explain(node, pod, obstacles[pod])
        moving = [pod for pod in pods if not obstacles[pod]]
        if moving and (obstacle := self._node_obstacle(node)):
            await self._explain(node, node, obstacle)
            self._next_look[node.name] = self._clock.monotonic() + SURVEY_PAUSE
        elif moving:
            await self._move(cluster, node, moving, [pod for pod in pods if obstacles[pod]])
        else:
            self._next_look[node.name] = self._clock.monotonic() + IDLE_PAUSE

    def _node_obstacle(self, node: NodeHealth) -> str:
        if node.exempt:
            return "its annotation turns failover off"
        if not self._watch.has_ready_node:
            return "no node is ready"
        if self._survey is None or not self._survey.has_quorum:
            return "dfs has no quorum"
        if not self._survey.all_enforce:
            return "a metadata node runs a release before 0.5, and would ignore the fence"
        return ""

    async def _explain(self, node: NodeHealth, about: NodeHealth | FailoverPod, why: str) -> None:
        who = f"pod {about}" if isinstance(about, FailoverPod) else "the pods"
        message = f"dfs does not move {who} off node {node.name}, because {why}"
        explained = self._explained.setdefault(node.name, set())
        if message not in explained:
            explained.add(message)
            await self._requests.record(about, "FailoverWithheld", message)

    async def _move(
        self,
        cluster: Cluster,
        node: NodeHealth,
        moving: list[FailoverPod],
        staying: list[FailoverPod],
    ) -> None:
        volumes = await _find_volumes(cluster, _volumes_of(moving))
        ask = partial(host_silence, cluster, machine=node.name, timeout=TIMEOUT)
        silences = await _ask_each(volumes, ask)
        obstacles = {
            pod: f"its volume {min(missing)} does not answer"
            for pod in moving
            if (missing := pod.volumes - silences.keys())
        }
        mounts = _activity(silences.values())
        # The requests may have taken long, so the decision uses the newest list of nodes.
        latest = self._watch.nodes.get(node.name)
        if latest is None or self._is_late():
            return
        if not self._watch.is_lost(latest, self._clock.monotonic(), mounts):
            pause = NODE_PAUSE if latest.condition == "Unknown" else SURVEY_PAUSE
            if self._watch.fails_with_many(latest):
                await self._explain(node, node, _MANY_FAILED)
                pause = 2 * SURVEY_PAUSE
            self._next_look[node.name] = self._clock.monotonic() + pause / 2
            return
        if not await self._requests.is_current(latest):
            return
        if mounts is MountActivity.WORKING:
            obstacles = {**sharing_obstacles(moving, [*staying, *obstacles]), **obstacles}
        for pod, obstacle in obstacles.items():
            await self._explain(node, pod, obstacle)
        if moving := [pod for pod in moving if pod not in obstacles]:
            await self._fence_and_delete(cluster, node, moving, volumes)
        else:
            self._next_look[node.name] = self._clock.monotonic() + SURVEY_PAUSE

    async def _fence_and_delete(
        self,
        cluster: Cluster,
        node: NodeHealth,
        pods: list[FailoverPod],
        volumes: dict[str, bytes],
    ) -> None:
        """Delete each pod once the node has no session left on the pod's volumes.

        A later pass deletes the others. If the node returns first, they are restarted as pods with
        a fenced mount.
        """
        ids = {name: volumes[name] for name in _volumes_of(pods)}
        # By volume that has answered: whether the node has no session left there.
        ended = await _ask_each(
            ids, partial(fence_host, cluster, machine=node.name, timeout=TIMEOUT)
        )
        explained = self._explained.setdefault(node.name, set())
        # Besides messages, `explained` holds the names of the volumes whose fence was recorded.
        if new := sorted(ended.keys() - explained):
            explained.update(new)
            message = f"dfs has fenced the lost node {node.name} off {count(len(new), 'volume')}"
            await self._requests.record(node, "NodeFenced", message)
        for pod in pods:
            if all(map(ended.get, pod.volumes)):
                message = f"dfs deletes pod {pod}, because its node {node.name} is lost and fenced"
                await self._requests.record(pod, "FailoverDeleted", message)
                await self._attempt(
                    f"delete {pod}", partial(self._requests.delete, pod, force=True)
                )

    async def _in_scope(self, cluster: Cluster, ids: Collection[bytes]) -> dict[bytes, bytes]:
        """Select the volumes on which this controller sets and lifts fences."""
        if ids and self._options.claims_only:
            claimed = await _find_volumes(cluster, await self._requests.claimed_volumes())
            ids = set(claimed.values()).intersection(ids)
        return {volume: volume for volume in sorted(ids)}

    async def _fence_everywhere(
        self, cluster: Cluster, node: NodeHealth, survey: FenceSurvey
    ) -> None:
        if self._fenced_after.get(node.name) is survey:  # It does not show the new fences yet.
            return
        self._fenced_after[node.name] = survey
        if not await self._requests.is_current(node):
            return
        open_to_it = survey.volumes - survey.fences.get(session_host(node.name), {}).keys()
        fenced = await _ask_each(
            await self._in_scope(cluster, open_to_it),
            partial(fence_host, cluster, machine=node.name, timeout=TIMEOUT),
        )
        if fenced:
            where = count(len(fenced), "volume")
            message = f"dfs has fenced node {node.name} off {where}, because it is out of service"
            await self._requests.record(node, "NodeFenced", message)

    async def _lift_fences(self, cluster: Cluster, node: NodeHealth, survey: FenceSurvey) -> None:
        """Lift the fences of a node that was seen to be working after they were set.

        With an older list of nodes, this controller could undo what another one has just done.
        """
        host = session_host(node.name)
        latest = self._watch.nodes.get(node.name)
        if latest is None or self._watch.listed_at < survey.ended_at:
            return
        if not self._watch.has_recovered(latest):
            return
        # The fences are taken out of the survey, so that each survey causes only one attempt.
        fences = survey.fences.pop(host, {})
        if not fences or not await self._requests.is_current(latest):
            return

        async def lift(volume: bytes) -> None:
            await lift_fence(cluster, volume, node.name, fences[volume], timeout=TIMEOUT)

        if lifted := await _ask_each(await self._in_scope(cluster, fences), lift):
            message = (
                f"node {node.name} has recovered, and may use {count(len(lifted), 'volume')} again"
            )
            await self._requests.record(node, "NodeUnfenced", message)

    async def _restart_broken_pods(
        self, cluster: Cluster, node: NodeHealth, survey: FenceSurvey
    ) -> None:
        reported = survey.fenced_pods.pop(session_host(node.name), {})
        if not reported:
            return
        automatic = self._options.automatic()
        pods = await self._requests.pods_on(node)
        pods = [pod for pod in pods if pod.uid in reported and not pod.terminating]
        volumes = await _find_volumes(cluster, _volumes_of(pods))
        for pod in pods:
            # Whoever can read a volume can leave a report there.
            if reported[pod.uid].isdisjoint(map(volumes.get, pod.volumes)):
                continue
            obstacle = pod.restart_obstacle(automatic=automatic)
            if node.exempt:
                obstacle = "the annotation of its node turns failover off"
            if not obstacle:
                message = f"dfs restarts pod {pod}, because one of its mounts no longer works"
                await self._requests.record(pod, "FencedPodDeleted", message)
                await self._requests.delete(pod, force=False)
            elif pod.uid not in self._left_broken:
                self._left_broken.add(pod.uid)
                message = (
                    f"a mount of pod {pod} no longer works: restart it yourself, as {obstacle}"
                )
                await self._requests.record(pod, "FailoverWithheld", message)


def _activity(silences: Iterable[float | None]) -> MountActivity:
    """Summarize a node's seconds of silence on each volume; None means no session there."""
    shortest = min((seconds for seconds in silences if seconds is not None), default=None)
    if shortest is None:
        return MountActivity.ABSENT
    return MountActivity.SILENT if shortest > SESSION_TIMEOUT else MountActivity.WORKING


def _volumes_of(pods: Iterable[FailoverPod]) -> set[str]:
    return {volume for pod in pods for volume in pod.volumes}


async def _find_volumes(cluster: Cluster, names: Collection[str]) -> dict[str, bytes]:
    """Return the IDs by name."""
    listed = await list_volumes(cluster, timeout=TIMEOUT)
    return {
        info.name: info.volume_id for info in listed if info.name in names and info.state == CREATED
    }


async def _ask_each[K, V, R](volumes: dict[K, V], ask: Callable[[V], Awaitable[R]]) -> dict[K, R]:
    """Return the answers of those volumes that give one.  The next pass asks the others again."""
    answers: dict[K, R] = {}
    limit = trio.Semaphore(PARALLEL)

    async def ask_one(key: K) -> None:
        try:
            async with limit:
                answers[key] = await ask(volumes[key])
        except NotFound as e:
            log.debug("a volume was deleted: %s", e)
        except DfsError as e:
            log.warning("a volume does not answer: %s", e)

    async with trio.open_nursery() as nursery:
        for key in sorted(volumes, key=repr):
            nursery.start_soon(ask_one, key)
    return answers

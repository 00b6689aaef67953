"""Two failover controllers between a model of Kubernetes and a simulated cluster."""

import contextlib
import itertools
from math import inf
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.session import open_session
from dfs.errors import ConfigError, DfsError, FsError, Unreachable
from dfs.kubernetes.api import collection
from dfs.kubernetes.daemons import VOLUMES
from dfs.kubernetes.failover import controller
from dfs.kubernetes.failover.node_watch import OUT_OF_SERVICE, RECOVERY, SETTLE, NodeWatch
from dfs.kubernetes.failover.requests import NODES, FailoverRequests
from dfs.mounts.conflict_sessions import FENCED_POD
from tests.sim.client_scene import name_on, play
from tests.sim.eviction_stories import (
    active_fences,
    refusal,
    restart_all_nodes,
)
from tests.support.plugins.pinned import expect_violation
from tests.support.services.kubernetes_api import MemoryApi
from tests.support.services.kubernetes_objects import node, persistent_volume, pod

pytestmark = pytest.mark.full
PODS = collection("shop", "pods")


class Kubernetes(MemoryApi):
    """Five nodes, and the pod `db` on node `a`, whose program syncs a file every second."""

    def __init__(self, scene, seed):
        super().__init__()
        self.scene, self.random = scene, Random(seed)
        self.paused_until = 0.0
        self.controllers = []
        self.synced = []  # (name, time)
        self.deleted = {}  # the time by pod
        self.create(VOLUMES, persistent_volume("v", "data"))
        self.create(PODS, pod("db"))
        for name in "abcde":
            self.set_node(name)

    def set_node(self, name, ready="True", **options):
        self.objects[f"{NODES}/{name}"] = node(name, ready, 1000 + trio.current_time(), **options)

    def delete(self, path, uid, *, force):
        self.deleted.setdefault(path.rpartition("/")[2], trio.current_time())
        super().delete(path, uid, force=force)

    def events(self):
        return {found["reason"] for found in self.objects.values() if "reason" in found}

    async def answer(self, request):
        """The answer is read at one moment, and arrives later."""
        if trio.current_time() < self.paused_until:
            await trio.sleep(min(20, self.paused_until - trio.current_time()))
        if trio.current_time() < self.paused_until:
            raise Unreachable("the API server does not answer")
        result = request()
        await trio.sleep(self.random.uniform(0, 0.3))
        return result

    def start_controller(self, **options):
        world, scope = self.scene.world, trio.CancelScope()
        options = controller.FailoverOptions(**{"automatic": lambda: True, **options})
        requests = FailoverRequests(self, world.clock, self.answer)
        cluster = world.connect(f"controller{len(self.controllers)}")

        async def run():
            with scope:
                made = controller.FailoverController(requests, options, world.clock)
                await made.run(lambda: contextlib.nullcontext(cluster))

        self.controllers.append(scope)
        world.nursery.start_soon(run)

    async def start_program(self, mode):
        fs = await self.scene.mount("a", name=name_on("a", "mount"), mode=mode, deadline=inf)

        async def write():
            with contextlib.suppress(DfsError):
                for name in (b"%d" % n for n in itertools.count()):
                    _, handle = await fs.create(ROOT_INO, name, 0o644)
                    await fs.fsync(handle)
                    self.synced.append((name, trio.current_time()))
                    await fs.release(handle)
                    await trio.sleep(1)

        self.scene.world.nursery.start_soon(write)

    def program_runs(self):
        return trio.current_time() - self.synced[-1][1] < 5


def stage(story, seed=1, mode="rwx", **options):
    async def run(scene):
        model = Kubernetes(scene, seed)
        await model.start_program(mode)
        for _ in range(2):
            model.start_controller(**options)
            await trio.sleep(model.random.uniform(2, 8))
        await trio.sleep(SETTLE)
        await story(model, scene)

    play(run, seed)


def lose_a_node(seed):
    """The faults of one seed: how the node is lost, and what else fails during the failover."""
    cut_off, mode = seed % 2 == 0, ("rwx", "rw")[seed // 2 % 2]
    second_fault = ("none", "controllers", "leader")[seed // 4 % 3]

    async def story(model, scene):
        world = scene.world
        if cut_off:
            world.network.isolate("a")
        await trio.sleep(40)
        model.set_node("a", "Unknown")
        not_ready = trio.current_time()
        await trio.sleep(model.random.uniform(0, 4 if cut_off else 19))
        if second_fault == "controllers":
            for scope in model.controllers:
                scope.cancel()
            model.start_controller()
        elif second_fault == "leader":
            scene.leader().crash()
        with trio.fail_after(90):
            while not model.deleted:  # noqa: ASYNC110 - the model has no events
                await trio.sleep(0.1)
        if second_fault == "none":
            assert model.deleted["db"] - not_ready < (6 if cut_off else 24)
        heir = await scene.mount("b", name=name_on("b", "mount"), mode="rw")
        before = await heir.getattr(ROOT_INO)
        world.network.heal()
        model.set_node("a")
        await trio.sleep(RECOVERY - 5)
        assert await refusal(scene, name_on("a", "the restarted container")), "lifted too early"
        await trio.sleep(30)
        assert await refusal(scene, name_on("a", "a new pod")) == ""
        assert model.synced[-1][1] <= model.deleted["db"], "the old pod has written"
        assert (await heir.getattr(ROOT_INO)).mtime == before.mtime, "the old pod has written"
        for name, _ in model.synced:
            assert await heir.find(ROOT_INO, name) is not None
        assert model.events() >= {"FailoverDeleted", "NodeFenced", "NodeUnfenced"}

    stage(story, seed, mode)


@pytest.mark.parametrize("seed", range(12))
def test_the_pod_of_a_lost_node_is_deleted_and_never_writes_again(seed):
    lose_a_node(seed)


@pytest.mark.mutant
def test_the_mutant_that_deletes_without_a_fence_is_found():
    with mock.patch.object(controller, "fence_host", mock.AsyncMock(return_value=True)):
        expect_violation(lose_a_node, 3, "lifted too early", seeds=range(12))


async def pause_the_api_server(model, scene):
    """Afterwards, Kubernetes blames the node whose kubelet is the last to reconnect."""
    model.paused_until = trio.current_time() + 70
    await trio.sleep(70)
    model.set_node("a", "Unknown")
    await trio.sleep(30)
    model.set_node("a")


async def stop_dfs(model, scene):
    for machine in scene.world.machines:
        machine.crash()
    model.set_node("a", "Unknown")
    await trio.sleep(100)
    await restart_all_nodes(scene.world)
    await trio.sleep(15)
    model.set_node("a")


async def lose_many_nodes(model, scene):
    for ready in ("Unknown", "True"):
        for name in "ba":
            model.set_node(name, ready)
            await trio.sleep(5)
        await trio.sleep(60)


async def recover_last_of_many(model, scene):
    """The mount is shared, so it outlives the silence."""
    scene.world.network.isolate("a")
    for name in "ab":
        model.set_node(name, "Unknown")
    await trio.sleep(60)
    model.set_node("b")
    await trio.sleep(20)
    scene.world.network.heal()
    model.set_node("a")


async def lose_the_only_node(model, scene):
    for name in "bcde":
        del model.objects[f"{NODES}/{name}"]
    model.set_node("a", "Unknown")


async def report_on_another_volume(model, scene):
    await scene.world.create_volume("public")
    report = name_on("a", FENCED_POD + model.get(f"{PODS}/db")["metadata"]["uid"])
    async with scene.world.filesystem(
        scene.world.connect("reader"), "public", name=report, mode="ro"
    ):
        await trio.sleep(30)


async def keep_an_old_metadata_node(model, scene):
    with mock.patch("dfs.admin.status._release", return_value="0.4"):
        await trio.sleep(15)
        model.set_node("a", "Unknown")
        await trio.sleep(60)
        model.set_node("a")


async def restart_kubelet(model, scene):
    model.set_node("a", "False")
    await trio.sleep(60)
    model.set_node("a", "Unknown")
    await trio.sleep(10)
    model.set_node("a")


async def change_the_leader(model, scene):
    """A new leader has not heard from the mount yet, which is not silence."""
    model.set_node("a", "False")
    for _ in range(5):
        (leader := scene.leader()).crash()
        await trio.sleep(10)
        await leader.start()
        await trio.sleep(model.random.uniform(30, 40))


async def share_with_a_bare_pod(model, scene):
    model.create(PODS, pod("bare", owner=""))
    model.set_node("a", "Unknown")


def require_no_action(fault):
    async def story(model, scene):
        await fault(model, scene)
        await trio.sleep(50)
        assert not model.deleted, "a pod was deleted"
        assert model.program_runs()
        assert model.events() <= {"FailoverWithheld"}

    stage(story, mode="rw" if fault is recover_last_of_many else "rwx")


@pytest.mark.parametrize(
    "fault",
    [
        pause_the_api_server,
        stop_dfs,
        lose_many_nodes,
        recover_last_of_many,
        lose_the_only_node,
        report_on_another_volume,
        keep_an_old_metadata_node,
        restart_kubelet,
        change_the_leader,
        share_with_a_bare_pod,
    ],
)
def test_a_working_pod_is_neither_fenced_nor_deleted(fault):
    require_no_action(fault)


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("rule", "fault"), [("note_outage", pause_the_api_server), ("fails_with_many", lose_many_nodes)]
)
def test_the_mutant_without_a_rule_is_found(rule, fault):
    broken = mock.patch.object(NodeWatch, rule, return_value=False)
    with broken, pytest.raises(AssertionError, match="a pod was deleted"):
        require_no_action(fault)


def test_the_pod_of_one_of_many_dead_nodes_moves_after_a_longer_wait():
    async def story(model, scene):
        scene.world.network.isolate("a")
        for name in "ab":
            model.set_node(name, "Unknown")
        await trio.sleep(85)
        assert not model.deleted
        assert model.events() == {"FailoverWithheld"}
        await trio.sleep(25)
        assert [*model.deleted] == ["db"]

    stage(story)


def test_the_nodes_are_not_listed_while_their_health_is_unchanged():
    async def story(model, scene):
        with mock.patch.object(model, "items", side_effect=AssertionError("a list was read")):
            model.objects[f"{NODES}/a"]["status"]["images"] = ["another"]
            await trio.sleep(60)

    stage(story)


def test_a_controller_that_may_not_watch_still_moves_pods():
    with mock.patch.object(Kubernetes, "watch", side_effect=ConfigError("forbidden")):
        lose_a_node(0)


def test_a_watch_that_misses_a_failure_only_delays_the_failover():
    async def story(model, scene):
        model.watch = lambda *_: ()
        model.set_node("a", "Unknown")
        await trio.sleep(150)
        assert [*model.deleted] == ["db"]

    stage(story)


def test_a_watch_that_misses_a_recovery_deletes_no_pod():
    async def lag(model, scene):
        model.set_node("a", "Unknown")
        await trio.sleep(8)
        model.watch = lambda *_: ()
        model.set_node("a")

    require_no_action(lag)


def test_a_pod_moves_although_another_client_has_ended_its_session():
    async def story(model, scene):
        scene.world.network.isolate("a")
        await trio.sleep(20)
        await scene.mount("rival", mode="rw")
        model.set_node("a", "False")
        await trio.sleep(30)
        assert [*model.deleted] == ["db"]

    stage(story)


@pytest.mark.parametrize("claims_only", [False, True])
def test_the_taint_fences_a_live_node_until_it_is_removed(claims_only):
    async def story(model, scene):
        await scene.world.create_volume("later")
        scene.operator = scene.world.connect("operator")  # The creation has used its name.
        model.set_node("a", taints=[OUT_OF_SERVICE])
        await trio.sleep(2 * RECOVERY)
        assert not model.program_runs()
        assert [*await active_fences(scene)] == ["a"]
        opening = scene.world.filesystem(scene.operator, "later", name=name_on("a", "gateway"))
        with contextlib.nullcontext() if claims_only else pytest.raises(FsError, match="fenced"):
            async with opening:
                pass
        model.objects[f"{NODES}/a"]["spec"]["taints"] = []
        await trio.sleep(10)
        assert not await active_fences(scene)
        assert not model.deleted

    stage(story, automatic=lambda: False, claims_only=claims_only)


def test_only_pods_that_are_reported_and_would_be_recreated_are_restarted():
    async def story(model, scene):
        for name, options in {"bare": {"owner": ""}, "kept": {"failover": "false"}}.items():
            model.create(PODS, pod(name, **options))
        model.create(PODS, pod("healthy"))
        model.create(PODS, pod("elsewhere", on="b"))
        async with contextlib.AsyncExitStack() as stack:
            for name in ("db", "bare", "kept", "elsewhere"):
                report = name_on("a", FENCED_POD + model.get(f"{PODS}/{name}")["metadata"]["uid"])
                opening = open_session(scene.operator, scene.info.volume_id, mode="ro", name=report)
                await stack.enter_async_context(opening)
            await trio.sleep(30)
        assert [*model.deleted] == ["db"]
        assert "deletionTimestamp" in model.get(f"{PODS}/db")["metadata"]
        assert model.events() == {"FencedPodDeleted", "FailoverWithheld"}
        events = (found for found in model.objects.values() if "reason" in found)
        assert {event["involvedObject"]["name"] for event in events} == {"db", "bare", "kept"}

    stage(story)

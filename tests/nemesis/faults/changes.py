"""Changes of the members, which an operator carries through the faults of the other lanes."""

import logging
import subprocess
import time
from collections.abc import Callable
from functools import partial
from random import Random

from tests.nemesis.faults.lane import Lane
from tests.nemesis.history import Kind
from tests.nemesis.nodes import CommandFailed, add_node_machine
from tests.support.rig.cluster import CHUNK_PORT, METADATA_PORT

log = logging.getLogger(__name__)

RETRY = 3  # seconds between the attempts of a command
IMAGE_AGE = 10  # seconds, in which a node reports the end of its log to its peers
REFUSAL = "must not run"  # in the log of a daemon that has lost votes
HARMLESS = {"GC_HELD_UP", "MOUNT_FENCED", "MOUNT_CONFLICT", "WORKER_FAILED"}  # for redundancy


class ChangeStalled(Exception):
    """A change has made no progress, although the faults have ended."""


class MemberChanges(Lane):
    """Once the faults are over, the lane finishes its change without striking a member."""

    FAULTS = (
        *("add_and_remove", "reboot_while_leaving", "die_while_leaving", "replace_dead"),
        *("boot_old_image", "drain_and_undrain", "miss_undrain"),
    )

    def run(self) -> None:
        try:
            super().run()
        except ChangeStalled as error:
            self._ledger.note("members", Kind.VIOLATION, str(error))

    def add_and_remove(self, random: Random) -> None:
        old = random.choice(self._cluster.nodes)
        self._join("add")
        self._settle()
        side = [old, *(client.name for client in self._one_client_of_each(random, "shared"))]
        with self._timeline.nodes_turn:
            if not self._timeline.faults_over.is_set():
                with self._cluster.isolate(side):  # The node collects keys that no other one has.
                    self._timeline.hold(random, side)
        self._change("remove", old)
        self._retire(old)

    def reboot_while_leaving(self, random: Random) -> None:
        """The removal amends the addition, which is still under way."""
        old = random.choice(self._cluster.nodes)
        self._join("add")
        self._change("remove", old)
        self._reboot(random, old)
        self._retire(old)

    def die_while_leaving(self, random: Random) -> None:
        old = random.choice(self._cluster.nodes)
        with self._timeline.nodes_turn:
            if not self._may_lose_disk():
                return
            self._change("remove", old)
            time.sleep(random.uniform(0, 3))
            self._cluster.scrap(old)
        self._join("add")
        self._settle()

    def replace_dead(self, random: Random) -> None:
        old = random.choice(self._cluster.nodes)
        with self._timeline.nodes_turn:
            if not self._may_lose_disk():
                return
            self._cluster.scrap(old)
        self._join("replace", old)
        self._settle()

    def boot_old_image(self, _random: Random) -> None:
        """A node that has forgotten votes must refuse to run, and is then replaced."""
        cluster = self._cluster
        with self._timeline.nodes_turn:
            if not self._may_lose_disk() or not (old := cluster.leader("shared")):
                return
            cluster.rig[old].disk.save_image()
            # The node must vote on something, even if all mounts are cut off.
            self._insist(partial(cluster.admin, "put", "--force", __file__, "shared:/vote"))
            time.sleep(IMAGE_AGE)
            self._expect_refusal(old, cluster.revert(old))
            cluster.scrap(old)
        self._join("replace", old)
        self._settle()

    def _expect_refusal(self, node: str, daemon: subprocess.Popen) -> None:
        try:
            daemon.wait(self._timeline.plan.recovery)
        except subprocess.TimeoutExpired:
            self._ledger.note("members", Kind.VIOLATION, f"{node} runs on an old image of its disk")
        else:
            is_explained = REFUSAL in self._cluster.log(node)
            self._ledger.require(is_explained, "members", f"{node} does not name its old image")

    def drain_and_undrain(self, random: Random) -> None:
        node = random.choice(self._cluster.nodes)
        for verb in ("drain", "undrain"):
            self._change(verb, node)
            self._settle()

    def miss_undrain(self, random: Random) -> None:
        """A node is off while it gets its partitions back."""
        node = random.choice(self._cluster.nodes)
        self._change("drain", node)
        self._settle()
        self._change("undrain", node)
        self._reboot(random, node)
        self._settle()

    def _reboot(self, random: Random, node: str) -> None:
        with self._timeline.nodes_turn:
            if not self._timeline.faults_over.is_set():
                self._cluster.power_off(node)
                self._timeline.hold(random, node)
                self._cluster.power_on(node)

    def _retire(self, node: str) -> None:
        self._settle()
        with self._timeline.nodes_turn:
            self._cluster.scrap(node)

    def _may_lose_disk(self) -> bool:
        """Wait for earlier repairs, because dfs promises to survive the loss of only one disk."""
        deadline = time.monotonic() + self._timeline.plan.repair
        while not self._timeline.faults_over.wait(RETRY):
            alarms = self._cluster.alarms()
            if alarms.keys() <= HARMLESS:
                return True
            log.info("  no disk may fail yet: %s", ", ".join(alarms))
            if time.monotonic() > deadline:
                raise ChangeStalled(f"all nodes run, but the cluster does not heal: {alarms}")
        return False

    def _join(self, *edit: str) -> None:
        """Apply an edit whose last argument is a new machine."""
        new = add_node_machine(self._cluster.rig)
        self._change(
            *(*edit, new.name, "--zone", f"zone-{new.name}", "--host", f"host-{new.name}"),
            *("--metadata", f"tcp://{new.address}:{METADATA_PORT}"),
            *("--chunk", f"tcp://{new.address}:{CHUNK_PORT}"),
            new=new.name,
        )

    def _change(self, *edit: str, new: str | None = None) -> None:
        log.info("  dfs cluster node %s", " ".join(edit))
        self._insist(partial(self._stage, edit))
        self._insist(partial(self._apply, new))

    def _stage(self, edit: tuple[str, ...]) -> None:
        if self._planned_epoch() is None:  # An attempt that has failed may have taken effect.
            self._cluster.admin("cluster", "node", *edit)

    def _planned_epoch(self) -> int | None:
        try:
            return self._cluster.report("cluster", "plan")["epoch"]
        except CommandFailed as error:
            if "no changes are staged" in str(error):
                return None
            raise

    def _apply(self, new: str | None) -> None:
        """With a new node, the first attempt only puts it into the map, and then misses it."""
        cluster = self._cluster
        timeout = "30s"
        if new and new not in cluster.nodes:
            if any(node["name"] == new for node in cluster.report("cluster", "map")["nodes"]):
                cluster.install(new)
            else:
                timeout = "1s"
        if epoch := self._planned_epoch():
            cluster.admin("cluster", "apply", "--epoch", epoch, "--start-timeout", timeout)

    def _settle(self) -> None:
        with self._ledger.record("members", Kind.CHANGE):
            self._insist(partial(self._cluster.admin, "cluster", "wait", "--timeout", "20s"))
        self._insist(partial(self._cluster.admin, "cluster", "map", "--update"))
        log.info("  the change is complete")

    def _insist(self, attempt: Callable[[], object]) -> None:
        """Repeat a step until it succeeds. Each new epoch of the map counts as progress."""
        progress = time.monotonic()
        epoch = None
        while True:
            try:
                attempt()
            except CommandFailed as error:
                log.info("  %s", error)
                newest = self._epoch()
                if epoch and newest and newest > epoch:
                    progress = time.monotonic()
                epoch = newest or epoch
                if self._timeline.is_overdue(progress) or self._timeline.run_over.wait(RETRY):
                    raise ChangeStalled(f"a change makes no progress: {error}") from error
            else:
                return

    def _epoch(self) -> int | None:
        try:
            return self._cluster.report("cluster", "map")["epoch"]
        except CommandFailed as error:
            log.info("  %s", error)
            return None

"""An operator who knows nothing about the troubles, and runs the commands that health prints.

O3 is the invariant of `scenario_operator.py` that following the advice makes the cluster healthy.
"""

import logging
from collections import Counter

import trio

from dfs.admin import garbage_collection
from dfs.admin.upgrade import finish_upgrade
from dfs.client.fsck import fsck
from dfs.client.membership import Membership
from dfs.client.registry import open_registry
from dfs.client.snapshots import delete_snapshot
from dfs.cluster.changes.edits import NewNode, Replace, SetWeight, declare_lost
from dfs.errors import DfsError
from dfs.monitor.report import Advice, ClusterReport
from dfs.testing.operator.machines import MachineRoom
from dfs.testing.operator.user_data import FileName, UserData

log = logging.getLogger(__name__)

TIMEOUT = 40.0  # seconds after which the operator interrupts a command, to look at health again
DELETIONS = ("delete-file", "delete-snapshot")


class AdviceFollower:
    """Tries the alternatives for each subject in turn, one for each report."""

    def __init__(self, room: MachineRoom, data: UserData, *, has_spares: bool) -> None:
        """Without spare disks, the operator removes a failed disk wherever health offers that."""
        self._room = room
        self._data = data
        self._has_spares = has_spares
        self._tried: Counter[tuple[str, ...]] = Counter()

    async def follow(self, report: ClusterReport, *, may_delete: bool) -> None:
        choices: dict[str, list[Advice]] = {}
        for check in report.checks:
            for advice in check.commands:
                possible = advice.host not in self._room.destroyed
                if possible and (may_delete or advice.action not in DELETIONS):
                    choices.setdefault(advice.subject, []).append(advice)
        for offered in choices.values():
            if not self._has_spares and any(x.action == "remove-disk" for x in offered):
                offered[:] = [x for x in offered if x.action != "replace-disk"]
            advice = min(offered, key=lambda x: self._tried[x.subject, *x.argv])
            self._tried[advice.subject, *advice.argv] += 1
            log.info("$ %s", " ".join(advice.argv))
            try:
                with trio.move_on_after(TIMEOUT):
                    await self._run(advice)
            except* DfsError as group:
                log.info("the command fails: %r", group)

    async def _run(self, advice: Advice) -> None:
        match advice.argv:
            case ("systemctl", "start" | "restart" as verb, unit):
                daemon = self._room.daemons[unit.partition("@")[2]]
                if verb == "restart":
                    daemon.stop()
                await daemon.start()
            case ("dfs", "node", "disk", *words):
                await self._run_disk_command(advice.host, words)
            case ("dfs", *words):
                await self._run_cluster_command(words)
            case _:
                raise AssertionError(f"O3: the operator does not know the command {advice}")

    async def _run_disk_command(self, host: str, words: list[str]) -> None:
        room = self._room
        with room.disk_commands(host) as disks:
            match words:
                case ["replace", name]:
                    room.daemons[name].exchange_disk()
                    await disks.replace(name, None, allow_directory=True)
                case ["remove", "--lost", name]:
                    await disks.remove(name, lost=True)
                case ["add", node, "PATH"]:
                    await disks.add(node, [room.new_path()], weight=8.0, allow_directory=True)
                case _:
                    raise AssertionError(f"O3: the operator does not know `node disk` {words}")

    async def _run_cluster_command(self, words: list[str]) -> None:
        cluster = self._room.connect("operator")
        files = self._data.files
        match words:
            case ["cluster", "node", "replace", name, "NEW"]:
                await self._replace_machine(Membership(cluster), name)
            case ["cluster", "node", "remove", "--lost", name]:
                newest = await Membership(cluster).newest()
                declared = declare_lost(self._room.daemons[name].member)
                lost = await Membership(cluster).spare_running(newest, declared)
                await Membership(cluster).change(newest, [lost])
            case ["cluster", "node", "weight", "--role", role, name, weight]:
                newest = await Membership(cluster).newest()
                await Membership(cluster).change(newest, [SetWeight(name, role, float(weight))])
            case ["cluster", "cancel"]:
                await Membership(cluster).cancel()
            case ["cluster", "upgrade"]:
                await finish_upgrade(cluster)
            case ["node", "workers", name, "--run", worker]:
                daemon = self._room.daemons[name]
                address = daemon.member.address(daemon.role)
                await cluster.rpc.call(address, "node.steer", (worker, "run"), timeout=TIMEOUT)
            case ["gc", "run"]:
                await garbage_collection.run(cluster)
            case ["fsck", "--lost"]:
                await self._data.listed_as_lost()
            case ["fsck", "--repair", volume]:
                await fsck(cluster, volume, repair=True)
            case ["rm", place]:
                volume, _, path = place.partition(":")
                async with self._data.open(volume) as opened:
                    await opened.remove(path)
                del files[FileName(volume, "", path)]
            case ["snapshot", "delete", volume, snapshot]:
                async with open_registry(cluster) as volumes:
                    await delete_snapshot(volumes, volume, snapshot)
                for file in [x for x in files if x[:2] == (volume, snapshot)]:
                    del files[file]
            case _:
                raise AssertionError(f"O3: the operator does not know the command {words}")

    async def _replace_machine(self, members: Membership, name: str) -> None:
        """Put an empty machine at the address of a lost one, and apply the replacement."""
        room = self._room
        old = room.daemons[name]
        old.exchange_disk()
        host = old.member.host
        address = old.member.metadata_addr
        new = NewNode(room.random.randbytes(16), f"{name}b", host, "", host, address, "")
        await members.reset()
        await members.stage([Replace(name, new)])
        begun = await members.begin((await members.newest()).epoch + 1)
        room.destroyed.discard(host)
        await room.install(begun, next(x for x in begun.nodes if x.name == new.name))

"""The machines of a rig, which can run any program. See README.md."""

import contextlib
import ctypes
import errno
import json
import os
import signal
import subprocess
import threading
from pathlib import Path

from dfs.block.freezing import thaw
from dfs.block.lifetime import remove_directory
from dfs.block.stack import stack_at
from tests.support.clusters.localcluster import wait_gone
from tests.support.rig.commands import NAMESPACES, entered, libc, run, within
from tests.support.rig.disks import Disk
from tests.support.rig.network import Network

MNT_FORCE = 1
MNT_DETACH = 2


class Machine:
    """A network namespace, the processes in it, and a disk."""

    def __init__(self, name, network, disk):
        self.name = name
        self.network = network
        self.netns = network.netns(name)
        self.prefix = within(self.netns)
        self.is_on = True
        self.mount_points = set()  # of the FUSE mounts that a power cut removes
        self._disk = disk
        self._disk_is_formatted = False
        self._formatting = threading.Lock()
        self._children = []

    @property
    def address(self):
        return self.network.addresses[self.name]

    @property
    def disk(self):
        """The machine's disk. It is formatted at first use, so other tests need no loop device."""
        with self._formatting:
            if not self._disk_is_formatted:
                self.assert_on()
                self._disk.format()
                self._disk.attach()
                self._disk_is_formatted = True
        return self._disk

    def assert_on(self):
        assert self.is_on, f"{self.name} has no power: call `power_on` first"

    def entered(self):
        """A context in which this thread's new sockets and processes are on the machine."""
        self.assert_on()
        return entered(self.netns)

    def run(self, *command, **options):
        """Run a command on the machine, like `commands.run`."""
        with self.entered():
            return run(*command, **options)

    def spawn(self, *command, log=os.devnull, **options):
        """Start a program that appends its output to `log`, and return its `Popen`."""
        with open(log, "ab") as output, self.entered():
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = subprocess.Popen([str(word) for word in command], **streams | options)
        self._children.append(process)
        return process

    def pids(self):
        """All processes that were started on the machine, with their descendants."""
        namespace = f"net:[{(NAMESPACES / self.netns).stat().st_ino}]"
        found = []
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            # Processes end during the search, and those that we may not inspect are not ours.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
                if pid != os.getpid() and os.readlink(f"/proc/{pid}/ns/net") == namespace:
                    found.append(pid)
        return found

    def send_signal(self, number):
        """Send a signal to all of the machine's processes, and return their pids."""
        pids = self.pids()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids

    def traffic(self):
        """The bytes on the machine's link so far."""
        return self.network.traffic(self.name)

    def power_off(self):
        """Cut the power. Peers get no reset, and the disk loses what has not been synced."""
        self.assert_on()
        self.is_on = False
        self.network.disconnect(self.name)
        self.send_signal(signal.SIGSTOP)  # no process may react to the loss of its disk
        self._disk.lose_power()
        self.kill_processes()

    def power_on(self):
        """Boot with the same disk and address, and without processes."""
        assert not self.is_on, f"{self.name} is already running"
        if self._disk_is_formatted:
            self._disk.attach()
        self.network.reconnect(self.name)
        self.is_on = True

    def kill_processes(self):
        """Kill all processes, and wait for their end."""
        pids = self.send_signal(signal.SIGKILL)
        while self.mount_points:  # a killed mount process may be waiting for its own answer
            abort_mount(self.mount_points.pop())
        while pids:
            for pid in pids:
                wait_gone(pid)
            pids = self.send_signal(signal.SIGKILL)  # some may have forked in the meantime
        while self._children:
            child = self._children.pop()
            child.kill()
            child.wait(60)


class Rig:
    """Machines on one network. The context manager removes them, and all new mounts below `base`."""

    def __init__(self, base, names, disk_bytes=16 << 30):
        self.base = Path(base).resolve()
        self.network = Network(names)
        self._disk_bytes = disk_bytes
        self._disks = {name: Disk(self.base / "disks" / name, disk_bytes) for name in names}
        self.machines = {name: Machine(name, self.network, self._disks[name]) for name in names}

    def __getitem__(self, name):
        return self.machines[name]

    def __enter__(self):
        self._earlier_mounts = mounts_below(self.base)
        self.network.__enter__()
        return self

    def __exit__(self, *exc):
        # The steps run from the last to the first, and a failed step does not stop the others.
        with contextlib.ExitStack() as steps:
            steps.push(self.network)
            for disk in self._disks.values():
                steps.callback(disk.remove)
            for machine in self.machines.values():
                steps.callback(machine.kill_processes)
            steps.callback(self._abort_mounts)
            for disk in self._disks.values():
                steps.callback(disk.heal)  # a process cannot end while it waits for a disk

    def add(self, name, file_system="ext4"):
        """Add a machine to the running rig, and return it."""
        self.network.add(name)
        self._disks[name] = Disk(self.base / "disks" / name, self._disk_bytes, file_system)
        self.machines[name] = Machine(name, self.network, self._disks[name])
        return self.machines[name]

    def heal(self):
        """End all faults of links and disks. A machine without power stays off."""
        for disk in self._disks.values():
            disk.heal()
        self.network.heal()

    def _abort_mounts(self):
        kept = {*self._earlier_mounts, *(disk.path for disk in self._disks.values())}
        for path in sorted(mounts_below(self.base), reverse=True):
            if path not in kept:
                abort_mount(path)


def mounts_below(directory):
    table = run("findmnt", "--json", "--list", "--output", "TARGET", errors="surrogateescape")
    paths = (Path(mount["target"]) for mount in json.loads(table.stdout)["filesystems"])
    return [path for path in paths if directory in path.parents]


def abort_mount(path):
    """Fail the waiting calls of a mount and detach it, unless it is already gone."""
    if stack := stack_at(path):
        if image_mount := stack.image_mount():
            abort_mount(image_mount.point)
            remove_directory(Path(image_mount.point))
        thaw(stack)  # A program that waits for a frozen file system cannot be killed.
    if libc.umount2(os.fsencode(path), MNT_FORCE | MNT_DETACH):
        code = ctypes.get_errno()
        if code not in (errno.EINVAL, errno.ENOENT):
            raise OSError(code, f"cannot detach {path}: {os.strerror(code)}")

"""A file system on a rig of its own, which has three server machines and a client machine."""

import contextlib
import shlex
import time
from collections import Counter

from deployed.busy_loops import DEFAULT_WEIGHT
from sharing import cpu_seconds

from tests.support.hosts.kernelcaches import sync_mount
from tests.support.rig.machines import Rig

SERVERS = ("node1", "node2", "node3")
CLIENT = "client"
POD = "pod"  # the further machine of `pod.py`
DISK_BYTES = 48 << 30  # The disks are sparse.
START_TIMEOUT = 120  # seconds for one step of the set-up


def on(machine, command):
    """A shell command that runs a program on a machine."""
    return f"{shlex.join(map(str, machine.prefix))} {command}"


class DeployedSystem:
    """A file system in the directory `base`, which runs for the duration of a `with` block.

    Mounting and unmounting are shell commands, because `workload.py` also runs them.
    """

    programs = ()  # that must be installed
    packages = ""  # that provide them
    encrypts = False  # whether it is set up to encrypt its links, which `probes.py` then verifies

    def __init__(self, base):
        self.base = base

    def __enter__(self):
        self.base.mkdir()
        with contextlib.ExitStack() as stack:
            rig = Rig(self.base, [*SERVERS, CLIENT], disk_bytes=DISK_BYTES)
            self.rig = stack.enter_context(rig)
            self.servers = [rig[name] for name in SERVERS]
            self.start(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def start(self, stack):
        """Start the servers.  The rig ends their processes, and `stack` releases anything else."""
        raise NotImplementedError

    def describe(self):
        """The version and the layout."""
        raise NotImplementedError

    def provide(self, volume, claim):
        """Prepare a volume for a claim.  By default, all claims use the same file system."""

    def mount_command(self, machine, where, volume, claim):
        raise NotImplementedError

    def umount_command(self, machine, where):
        return f"umount {where}"

    def evict_command(self):
        """A shell command that empties the data caches that the servers keep outside the kernel."""
        return "true"

    def requests(self):
        """The requests that the servers have handled, by method, if the system counts them."""
        return Counter()

    def disks(self):
        return [machine.disk for machine in self.servers]

    def data_devices(self):
        """The numbers of the block devices that store file data."""
        return [disk.path.stat().st_dev for disk in self.disks()]

    def pids(self):
        return [pid for machine in self.rig.machines.values() for pid in machine.pids()]

    def cpu_weight(self, pid):
        """The `CPUWeight` of the service with this main process."""
        return DEFAULT_WEIGHT

    def pids_command(self):
        """A shell command that prints the processes, including those of later mounts."""
        return f"echo {' '.join(map(str, self.pids()))}; cat {self.pid_files()}"

    def pid_files(self):
        return f"{self.base}/*.pid"

    def round_trip_ms(self):
        return round(1000 * self.rig.network.round_trip(CLIENT, SERVERS[0]), 3)

    def delay(self, round_trip_ms):
        """Delay the packets between all machines.  Returns a context manager that ends the delay."""
        if not round_trip_ms:
            return contextlib.nullcontext()
        return self.rig.network.delay(round_trip_ms / 2000)

    def settle(self):
        """Finish deferred work, which would slow the next system down.  The daemons get a second."""
        pids = self.pids()
        for _ in range(10):
            before = cpu_seconds(pids)
            time.sleep(0.1)
            if cpu_seconds(pids) - before < 0.035:
                break
        for disk in self.disks():
            sync_mount(disk.path)

    def serve(self, machine, program, *arguments):
        """Start a daemon in a session of its own, as `priorities.py` requires."""
        log = self.base / f"{machine.name}-{program}.log"
        machine.spawn(program, *arguments, log=log, start_new_session=True)


def mount_in_background(machine, command, where):
    """A shell command that starts a FUSE client with a log and a pid file, and waits for it."""
    start = f"setsid {on(machine, command)} >>{where}.log 2>&1 </dev/null & echo $! >{where}.pid"
    wait = f"until mountpoint -q {where}; do sleep 0.1; done"
    return f"{{ {start}; }} && timeout 60 sh -c {shlex.quote(wait)}"

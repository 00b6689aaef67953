"""Hosts made of namespaces: each has its own processes, network, cgroups, /run and /var/lib."""

import atexit
import contextlib
import json
import os
import select
import shlex
import signal
import subprocess
from pathlib import Path

from dfs.block.stack import stack_of, stacks
from dfs.system import linux
from dfs.system.vfs import loop
from dfs.system.vfs.mountinfo import mounts
from tests.support.hosts.namespaces import forgets
from tests.support.waiting import wait_until

NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup")


class Host:
    """A host whose state is all in `directory`, so that any process can control it."""

    def __init__(self, directory):
        self.directory = directory
        self.name = directory.name
        self._record = directory / "host.json"
        self._launcher = None

    def boot(self, inside=None):
        """Start the host.  It ends with the host `inside`, or else with the calling thread."""
        self.directory.mkdir(exist_ok=True)
        self.remove_cgroups()  # of an earlier boot, whose containers kubelet would wait for
        cgroups = list(_make_cgroups(f"dfs-lab-{self.directory.parent.name}-{self.name}"))
        self._record.write_text(json.dumps({"cgroups": cgroups}))
        join = "".join(f"echo $$ >{shlex.quote(group)}/cgroup.procs; " for group in cgroups)
        command = ["sh", "-ec", join + 'exec "$@"', "sh"]
        if inside:
            command += ["nsenter", f"--target={inside.pid}", "--pid"]
        else:
            command += ["setpriv", "--pdeathsig=KILL"]
        command += ["unshare", *NAMESPACES, "--kill-child", "--mount-proc"]
        command += ["sh", "-c", forgets() + 'exec sh "$@"', "sh"]
        command += [Path(__file__).with_name("boot.sh"), self.name, self.directory]
        with self.log("boot").open("w") as log:
            self._launcher = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
        atexit.register(self._launcher.poll)  # a host may outlive this object, which is no leak
        with self._launcher.stdout as output:
            assert output.readline() == b"ready\n", self.log("boot").read_text()
        pid = self._launcher.pid
        for _ in range(2 if inside else 1):  # nsenter and unshare each fork once
            pid = int(subprocess.check_output(["pgrep", "-P", str(pid)]))
        record = {"cgroups": cgroups, "pid": pid, "started": _start_time(pid)}
        self._record.write_text(json.dumps(record))

    @property
    def pid(self):
        """The ID of the host's first process, or None if the host is not running."""
        record = self._read()
        if "pid" in record and _start_time(record["pid"]) == record["started"]:
            return record["pid"]
        return None

    def enter(self, *namespaces):
        """The prefix that runs a command in some of the host's namespaces; by default, in all."""
        assert self.pid, f"{self.directory} is not running"
        return ["nsenter", f"--target={self.pid}", *(namespaces or NAMESPACES)]

    def ip(self, *commands):
        batch = "\n".join(commands).encode()
        subprocess.run([*self.enter("--net"), "ip", "-batch", "-"], input=batch, check=True)

    def start(self, program, *arguments, **environment):
        """Start a daemon, with none of the caller's environment but PATH."""
        join = 'for group in /sys/fs/cgroup/*; do echo $$ >"$group/cgroup.procs"; done; exec "$@"'
        with self.log(program).open("a") as log:
            subprocess.run(
                [*self.enter(), "sh", "-ec", join, "sh", "setsid", "--fork", program, *arguments],
                env={"PATH": os.environ["PATH"], **environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )

    def write(self, name, content):
        """Write a configuration file, from text or as JSON, and return its path."""
        file = self.directory / name
        file.parent.mkdir(exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content, default=str))
        return file

    def path(self, path):
        """The name by which other hosts reach a file of this running host."""
        return Path(f"/proc/{self.pid}/root{path}")

    def log(self, program):
        return self.directory / f"{Path(program).name}.log"

    def kill(self):
        """Kill all processes at once, which also removes the mounts and the network.  Files stay."""
        if pid := self.pid:
            with self._detaching_loops(), open(linux.pidfd_open(pid), "rb", buffering=0) as process:
                linux.pidfd_send_signal(process.fileno(), signal.SIGKILL)
                assert select.select([process], [], [], 120)[0], f"{self.name} does not stop"
        if self._launcher:
            self._launcher.wait(60)

    def loop_devices(self):
        """The devices of the host's block volumes, and those that kubelet has put on top of them."""
        table = [mount for mount in mounts(self.pid) if mount.point.startswith("/var/lib/kubelet/")]
        images = {mount.device for mount in table}
        images |= {stack.image_device for stack in map(stack_of, table) if stack}
        found = [stack.loop for stack in stacks() if stack.image_device in images]
        of_pods = {mount.point for mount in table if "/volumeDevices/" in mount.point}
        for device in loop.attached_devices():
            with contextlib.suppress(FileNotFoundError):  # It has just been detached.
                if (device.sysfs / "loop/backing_file").read_text().strip() in of_pods:
                    found.append(device)
        return found

    @contextlib.contextmanager
    def _detaching_loops(self):
        """A machine loses its loop devices with its kernel, but the lab's kernel stays."""
        with contextlib.ExitStack() as held:
            opened = {each: held.enter_context(each.opened()) for each in self.loop_devices()}
            # A device can change its owner until it is open.
            for device in opened.keys() & self.loop_devices():
                held.callback(loop.detach, opened[device])
            yield

    def remove_cgroups(self):
        for group in self._read().get("cgroups", ()):
            for directory, _, _ in os.walk(group, topdown=False):
                tasks = Path(directory, "tasks")
                wait_until(
                    lambda tasks=tasks: not tasks.read_text(), 60, f"{tasks} is empty", interval=0.1
                )
                os.rmdir(directory)

    def _read(self):
        return json.loads(self._record.read_text()) if self._record.exists() else {}


def _make_cgroups(name):
    """Make a cgroup in each v1 hierarchy.  It is below the caller's, whose limits still apply."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers:
            group = Path("/sys/fs/cgroup", controllers.removeprefix("name="), own[1:], name)
            group.mkdir(exist_ok=True)
            if controllers == "cpuset":
                for file in ("cpuset.cpus", "cpuset.mems"):
                    (group / file).write_text((group.parent / file).read_text())
            yield str(group)


def _start_time(pid):
    """Distinguishes a process from later ones with its ID; None if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return None
    return None if fields[0] == "Z" else fields[19]

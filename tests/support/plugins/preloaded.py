"""Starts daemons and mounts as forks of template processes that have already imported them.

Imports take most of the CPU time of a new cluster.  The commands of `tests.support.plugins.forkserver` therefore
start their programs through this module, if the variable `SWITCH` is set.  A fork runs the real
launcher, with the command line, environment, descriptors and session of a new process.

A template imports only what its program imports.  Each node has its own templates and mounts take
turns among several, so the processes of a cluster still differ in their hash seeds.  Programs of
the manual, of containers, of network namespaces and of older releases start as new interpreters.
"""

import contextlib
import fcntl
import gc
import hashlib
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

from dfs.system import linux
from dfs.system.command_line import PADDING, set_command_line
from dfs.system.memory.python_gc import tune_for_startup

SWITCH = "DFS_TEST_PRELOAD"
MODULES = {
    "metadata": ("dfs.daemon.lifecycle", "dfs.metadata.node"),
    "chunkserver": ("dfs.chunkserver.service", "dfs.daemon.lifecycle"),
    "fuse": ("dfs.fuse.program",),
}
MOUNT_TEMPLATES = 3
MAX_REQUEST = 1 << 20
LAUNCHER = [sys.executable, "-P", "-m", "dfs.launch", "-m"]
# Programs read these variables only after their imports.  Any other variable, such as LD_PRELOAD,
# may affect the start of a process, so a new value gets a new template.
LATE_VARIABLES = ("DFS_", "PYTEST_")


class Templates:
    """Replaces the module `subprocess` in `dfs.admin.local`."""

    DEVNULL = subprocess.DEVNULL

    def __init__(self, directory, owner):
        """The templates have their sockets in `directory`, and end with the process `owner`."""
        self._directory = Path(directory)
        self._owner = owner

    def install(self):
        """Start this command's daemons and mounts from the templates, if `SWITCH` is set."""
        if os.environ.get(SWITCH):
            importlib.import_module("dfs.admin.local").subprocess = self

    def Popen(self, command, **options):  # noqa: N802 - the name in `subprocess`
        *launcher, program = command[: len(LAUNCHER) + 1]
        if launcher != LAUNCHER or program not in MODULES:
            return subprocess.Popen(command, **options)
        log, env, passed = (options.pop(name) for name in ("stdout", "env", "pass_fds"))
        assert options == {"stdin": self.DEVNULL, "stderr": log, "start_new_session": True}
        os.umask(umask := os.umask(0o077))
        request = json.dumps([command, env, os.getcwd(), umask, passed]).encode()
        connection = self._connect(program, env, log)
        socket.send_fds(connection, [request], [log.fileno(), *passed])
        return Fork(command, connection)

    def _connect(self, program, env, log):
        """Connect to the template for a process, and start the template if it is new."""
        early = {name: env[name] for name in sorted(env) if not name.startswith(LATE_VARIABLES)}
        with (self._directory / f"{program}.lock").open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            lock.write(b".")  # the size of the file counts the starts
            name = lock.tell() % MOUNT_TEMPLATES if program == "fuse" else Path(log.name).name
            key = hashlib.sha256(json.dumps([program, name, early]).encode()).hexdigest()
            address = str(self._directory / key[:16])
            if not os.path.exists(address):
                with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                    listener.bind(address)
                    listener.listen()
                    subprocess.Popen(
                        [sys.executable, "-P", __file__, program, str(self._owner), PADDING],
                        stdin=listener,
                        stdout=self.DEVNULL,
                        stderr=log,
                        cwd=Path(__file__).parents[3],
                        env=early,
                    )
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        connection.connect(address)
        return connection


class Fork:
    """The part of `subprocess.Popen` that dfs uses, for a fork of a template."""

    def __init__(self, command, connection):
        self._command = command
        self._connection = connection
        self.pid = int(connection.recv(16))
        self.returncode = None

    def wait(self, timeout=None):
        if self.returncode is None:
            if not select.select([self._connection], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(self._command, timeout)
            self.returncode = int(self._connection.recv(16))
        return self.returncode

    def poll(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)


def serve(program, owner):
    """The main function of a template, which forks for each connection until `owner` ends."""
    ended = linux.pidfd_open(owner)
    tune_for_startup()
    for name in MODULES[program]:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()
    os.dup2(1, 2)  # an open log would keep the disk of the first cluster busy
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the forks
    with socket.socket(fileno=os.dup(0)) as listener:
        while True:
            if ended in select.select([listener, ended], [], [])[0]:
                os._exit(0)
            connection, _ = listener.accept()
            if os.fork() == 0:
                break
            connection.close()
    os.close(ended)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with connection:
        request, descriptors, _, _ = socket.recv_fds(connection, MAX_REQUEST, 8)
        if pid := os.fork():
            _report(pid, connection, descriptors)
        command, *surroundings = json.loads(request)
        os.setsid()
        set_command_line(command)
        connection.send(b"%d" % os.getpid())
    _run_program(descriptors, command, *surroundings)


def _report(pid, connection, descriptors):
    """Send the exit status of a fork.  Like a real parent, end when the command ends."""
    try:
        for descriptor in descriptors:
            os.close(descriptor)
        if connection not in select.select([linux.pidfd_open(pid), connection], [], [])[0]:
            end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            status = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
            connection.send(b"%d" % status)
            connection.recv(1)  # the pid stays valid for as long as the command may use it
    finally:
        os._exit(0)


def _run_program(descriptors, command, env, directory, umask, passed):
    log, *others = descriptors
    null = os.open(os.devnull, os.O_RDWR)
    wanted = {0: null, 1: log, 2: log} | dict(zip(passed, others, strict=True))
    # A descriptor may have the number that another one needs, so all of them first move away.
    copies = {n: fcntl.fcntl(fd, fcntl.F_DUPFD, max(wanted) + 1) for n, fd in wanted.items()}
    for descriptor in (null, *descriptors):
        os.close(descriptor)
    for number, copy in copies.items():
        os.dup2(copy, number)
        os.close(copy)
    os.environ.update(env)
    os.chdir(directory)
    os.umask(umask)
    sys.orig_argv, sys.argv = command, command[LAUNCHER.index("dfs.launch") :]
    runpy.run_module("dfs.launch", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))

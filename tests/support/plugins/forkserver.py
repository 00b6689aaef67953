"""Runs `dfs` commands in forks of a process that has already imported the program.

Imports take three quarters of a short command's CPU time, and the suite runs thousands of commands.
A fork runs the real `main` with the caller's arguments, environment, directory and umask.
`tests.support.plugins.preloaded` does the same for the daemons and mounts that such a command starts.  The commands
of `tests/manual` and of the quickstart start as new interpreters, and therefore cover the imports.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from dfs.system import linux
from tests.support.plugins import preloaded

ROOT = Path(__file__).resolve().parents[3]
CHEAP_KEY_COST = 8  # log2 of the parameter n of scrypt
MAX_REQUEST = 1 << 20

_servers = []  # (socket, process, directory) of the server while it runs
_starting = threading.Lock()


def _server():
    """The socket of the server, which starts on first use and ends when the socket is closed."""
    with _starting:
        if not _servers:
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs:
                # TMPDIR may be too long for the address of a socket.
                directory = tempfile.mkdtemp(prefix="dfs-templates-", dir="/tmp")
                command = [sys.executable, "-m", "tests.support.plugins.forkserver", directory]
                process = subprocess.Popen(command, cwd=ROOT, stdin=theirs)
                _servers.append((ours, process, directory))
        return _servers[0][0]


@atexit.register
def stop():
    """End the server; the next command starts a new one."""
    while _servers:
        ours, process, directory = _servers.pop()
        ours.close()
        process.kill()
        process.wait()
        shutil.rmtree(directory)


def run(arguments, env, *, text=True, timeout=None, cwd=None, netns=None, cheap_keys=False):
    """Like `subprocess.run(["dfs", *arguments], capture_output=True)`, without input.

    `netns` is the path of a network namespace for the command.
    `cheap_keys` lowers the cost of key derivation for the encrypted volumes that the command creates.
    """
    umask = int(re.search(r"Umask:\s+(\d+)", Path("/proc/self/status").read_text())[1], 8)
    request = json.dumps(
        [arguments, env, os.path.abspath(cwd or "."), umask, netns, cheap_keys]
    ).encode()
    with ExitStack() as stack:
        streams = [
            stack.enter_context(open(linux.memfd_create(name), "r" if text else "rb"))
            for name in ("stdout", "stderr")
        ]
        reply, theirs = map(stack.enter_context, socket.socketpair())
        socket.send_fds(_server(), [request], [each.fileno() for each in (theirs, *streams)])
        theirs.close()
        if not select.select([reply], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(["dfs", *arguments], timeout)
        status = int(reply.recv(16))
        for stream in streams:
            stream.seek(0)
        stdout, stderr = (stream.read() for stream in streams)
        return subprocess.CompletedProcess(["dfs", *arguments], status, stdout, stderr)


def serve():
    """The server's main function.  It forks for each request until its socket is closed."""
    for name in ("dfs.cli", "dfs.admin", "dfs.client"):
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            if module.name != "dfs.cli.common.bashcompletion":  # importing it changes click
                importlib.import_module(module.name)
    for name in ("encodings.idna", "cryptography.x509"):  # commands import these on demand
        importlib.import_module(name)
    gc.freeze()
    templates = preloaded.Templates(sys.argv[1], os.getpid())
    requests = socket.socket(fileno=os.dup(0))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the forks
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, MAX_REQUEST, 3)
        if not request:
            sys.exit()
        if os.fork() == 0:
            break
        for descriptor in descriptors:
            os.close(descriptor)
    requests.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    reply, *streams = descriptors
    for number, stream in enumerate([os.open(os.devnull, os.O_RDONLY), *streams]):
        os.dup2(stream, number)
        os.close(stream)
    if pid := os.fork():
        _report_status(pid, reply)
    os.close(reply)
    _run_command(templates, *json.loads(request))


def _report_status(pid, reply):
    """Send the exit status of a command, or kill the command if the caller stops waiting."""
    try:
        if reply in select.select([linux.pidfd_open(pid), reply], [], [])[0]:
            os.kill(pid, signal.SIGKILL)
        os.write(reply, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def _run_command(templates, arguments, env, directory, umask, netns, cheap_keys):
    from dfs.admin import local
    from dfs.cli.main import main
    from dfs.client import encryption

    os.environ.clear()
    os.environ.update(env)
    os.chdir(directory)
    os.umask(umask)
    if netns:
        with open(netns) as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {netns}")
    elif env.get(preloaded.SWITCH):
        local.subprocess = templates
    if cheap_keys:
        assert encryption._COST > CHEAP_KEY_COST
        encryption._COST = CHEAP_KEY_COST
    sys.argv = ["dfs", *arguments]
    try:
        main()
    except SystemExit as e:
        # Tearing the interpreter down would copy most of the pages that the fork shares.
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(e.code)


if __name__ == "__main__":
    serve()

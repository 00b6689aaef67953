"""Runs `dfs` commands in forks of a process that has already imported the program.

Imports take three quarters of a short command's CPU time, and the suite runs thousands of commands.
A fork runs the real `main` with the caller's arguments, environment, directory and umask.
`tests.support.plugins.preloaded` does the same for the daemons and mounts that such a command starts.  The commands
of `tests/manual` and of the quickstart start as new interpreters, and therefore cover the imports.

This module is the caller's side.  Today's code and each release have their own `commandserver.py`.
"""

import atexit
import json
import os
import re
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from dfs.system import linux

ROOT = Path(__file__).resolve().parents[3]
SERVER = Path(__file__).with_name("commandserver.py")


class Server:
    """A process that has imported the program in `tree`.  It ends when its socket is closed."""

    def __init__(self, tree):
        self.socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # TMPDIR may be too long for the address of a socket.
        self._directory = tempfile.mkdtemp(prefix="dfs-templates-", dir="/tmp")
        with theirs:
            command = [sys.executable, "-P", SERVER, tree, self._directory]
            self._process = subprocess.Popen(command, cwd=tree, stdin=theirs)

    def stop(self):
        self.socket.close()
        self._process.kill()
        self._process.wait()
        shutil.rmtree(self._directory)


_servers = {}  # source tree -> Server
_starting = threading.Lock()


def _socket(tree):
    """The socket of a tree's server, which starts on first use."""
    with _starting:
        if tree not in _servers:
            _servers[tree] = Server(tree)
        return _servers[tree].socket


@atexit.register
def stop():
    """End the servers; the next command starts a new one."""
    while _servers:
        _, server = _servers.popitem()
        server.stop()


def run(
    arguments, env, *, tree=ROOT, text=True, timeout=None, cwd=None, netns=None, cheap_keys=False
):
    """Like `subprocess.run(["dfs", *arguments], capture_output=True)`, without input.

    `tree` is the source tree of the program: this one, or that of a release.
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
        socket.send_fds(_socket(tree), [request], [each.fileno() for each in (theirs, *streams)])
        theirs.close()
        if not select.select([reply], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(["dfs", *arguments], timeout)
        status = int(reply.recv(16))
        for stream in streams:
            stream.seek(0)
        stdout, stderr = (stream.read() for stream in streams)
        return subprocess.CompletedProcess(["dfs", *arguments], status, stdout, stderr)

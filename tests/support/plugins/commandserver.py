"""The process behind `forkserver.py`: `commandserver.py TREE DIRECTORY`, with a socket as its input.

TREE may hold an earlier release, so this module uses only those parts of dfs that all releases have.
Daemons and mounts of today's code are forks of templates, whose sockets are in DIRECTORY.
"""

import ctypes
import gc
import importlib
import json
import os
import pkgutil
import runpy
import select
import signal
import socket
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SYSCALLS = runpy.run_path(ROOT / "tests/support/syscalls.py")  # ROOT is not on the import path.
CHEAP_KEY_COST = 8  # log2 of the parameter n of scrypt
MAX_REQUEST = 1 << 20


def serve(tree, directory):
    """The server's main function.  It forks for each request until its socket is closed."""
    sys.path.insert(0, str(tree))
    assert Path(importlib.import_module("dfs").__file__).is_relative_to(tree)
    for package in ("cli", "admin", "client", "geo", "mounts"):
        for module in pkgutil.walk_packages([str(tree / "dfs" / package)], f"dfs.{package}."):
            if not module.name.endswith(".bashcompletion"):  # importing it changes click
                importlib.import_module(module.name)
    for name in ("encodings.idna", "cryptography.x509"):  # commands import these on demand
        importlib.import_module(name)
    templates = None
    if tree == ROOT:
        from tests.support.plugins.preloaded import Templates

        templates = Templates(directory, os.getpid())
    gc.freeze()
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
        if reply in select.select([SYSCALLS["pidfd_open"](pid), reply], [], [])[0]:
            os.kill(pid, signal.SIGKILL)
        os.write(reply, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    finally:
        os._exit(0)


def _run_command(templates, arguments, env, directory, umask, netns, cheap_keys):
    from dfs.cli.main import main

    os.environ.clear()
    os.environ.update(env)
    os.chdir(directory)
    os.umask(umask)
    if netns:
        with open(netns) as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {netns}")
    elif templates:
        templates.install()
    if cheap_keys:
        from dfs.client import encryption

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
    serve(Path(sys.argv[1]), sys.argv[2])

"""Runs `dfs` commands in forks of a process that has imported the program already.

That is the real command line, without the imports that take most of a short command's CPU time.
"""

import gc
import importlib
import multiprocessing
import os
import pkgutil
import traceback
from typing import NamedTuple

from dfs import linux
from dfs.cli.main import main
from dfs.client import encryption

KEY_COST = 8  # log2 of the parameter n of scrypt
CRASHED = 70  # exit status of a command that ended with a traceback


class Result(NamedTuple):
    status: int
    stdout: bytes
    stderr: str


def preload():
    """Import what commands would import when they run."""
    for name in ("dfs.cli", "dfs.admin", "dfs.client"):
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            if module.name != "dfs.cli.bashcompletion":  # importing it changes click
                importlib.import_module(module.name)
    # Key derivation would take half of the commands' CPU time.  A volume stores its cost with its key.
    assert encryption._COST > KEY_COST
    encryption._COST = KEY_COST
    gc.freeze()


class Commands:
    """Create it before opening files in a mount: a fork would keep those open, with their locks."""

    def __init__(self):
        self._pipe, theirs = multiprocessing.Pipe()
        if os.fork() == 0:
            try:
                self._pipe.close()
                while True:
                    theirs.send(_fork_command(*theirs.recv()))
            finally:  # EOFError when the test has ended
                os._exit(0)
        theirs.close()

    def run(self, arguments, environment):
        self._pipe.send((arguments, environment))
        return self._pipe.recv()


def _fork_command(arguments, environment):
    with (
        open(linux.memfd_create("stdout"), "rb") as stdout,
        open(linux.memfd_create("stderr"), errors="replace") as stderr,
    ):
        if (pid := os.fork()) == 0:
            status = CRASHED
            try:
                os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
                os.dup2(stdout.fileno(), 1)
                os.dup2(stderr.fileno(), 2)
                os.environ.update(environment)
                main(arguments)
            except SystemExit as e:
                status = e.code
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        stdout.seek(0)
        stderr.seek(0)
        return Result(status, stdout.read(), stderr.read())

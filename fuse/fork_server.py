"""The fork server, which loads the mount program once and forks the mounts of a mount service.

The mounts thus share the memory of the loaded program.  They do not depend on this process, which
exits with the service.  `dfs.mountservice.forking` starts it and describes the requests.
"""

import codecs
import contextlib
import importlib
import json
import os
import signal
import socket
import ssl
import sys
from functools import partial
from pathlib import Path

from dfs.chunks.sealing import KEY_SIZE, Sealer
from dfs.errors import DfsError
from dfs.fuse import program
from dfs.fuse.arguments import parse
from dfs.fuse.survive.forked_supervisor import ForkedSupervisor
from dfs.system.command_line import set_command_line
from dfs.system.forks import fork
from dfs.system.memory.shared_heap import prepare_for_forks

MAX_REQUEST = 1 << 18  # bytes; more than a socket accepts in one message


def _warm_up() -> None:
    """Build what libraries build at their first use, so that the mounts share that too."""
    codecs.lookup("idna")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    importlib.import_module("dfs.client.encryption")
    Sealer(bytes(KEY_SIZE)).seal(0, b"", compressed=False)
    parse(["--cluster", "file", "--volume=name", "--exclusive", "/"])


def _run(arguments: list[str], pid_file: Path, *, take_over: bool) -> int:
    if not (parse(arguments).survive or take_over):
        return program.main(arguments)
    supervisor = ForkedSupervisor(arguments, pid_file, program.main)
    if take_over:
        supervisor.take_over(pid_file)
    return supervisor.run()


def _supervise(message: bytes, log: int, ready: int, reply: int) -> int:
    request = json.loads(message)
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    null = os.open(os.devnull, os.O_RDONLY)
    for stream, file in enumerate((null, log, log)):
        os.dup2(file, stream)
    os.close(null)
    os.close(log)
    os.environ.update(request["variables"])
    set_command_line([sys.executable, "-m", "fuse", *request["arguments"]])
    os.write(reply, b"%d" % os.getpid())
    arguments = ["--ready-fd", str(ready), *request["arguments"]]
    status = 1
    try:
        status = _run(arguments, Path(request["pid_file"]), take_over=request["take_over"])
    except DfsError as e:
        program.ReadyNotifier(ready).report(f"error {e.code}: {e}")
    finally:
        with contextlib.suppress(ConnectionError):  # the service waits only during the start
            os.write(reply, b"%d" % status)
    return status


def main() -> None:
    """Fork a supervisor for each request on standard input, until the service closes it."""
    set_command_line([sys.executable, "-m", "dfs.fuse.fork_server"])
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the supervisors
    _warm_up()
    prepare_for_forks()
    service = socket.socket(fileno=0)
    while True:
        message, descriptors, _, _ = socket.recv_fds(service, MAX_REQUEST, 3)
        if not message:
            return
        fork(partial(_supervise, message, *descriptors))
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    main()

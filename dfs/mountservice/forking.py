"""Starts mounts through the fork server (`dfs.fuse.fork_server`).

A request is a JSON object with three descriptors: the mount's log, the pipe for its readiness, and
a socket on which the new supervisor sends first its process ID and finally its exit status.

Mounts remain separate processes, so one cannot block or crash another, and they use all cores. The
price is memory: a mount has only about 3 MiB of its own data, but CPython's reference counts make
it copy half of the shared pages.
"""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping

from dfs.admin.local import ManagedProcess, environment
from dfs.errors import DfsError
from dfs.system import systemd
from dfs.system.command_line import PADDING
from dfs.system.durable import private_opener
from dfs.system.logs import LOG_VARIABLE
from dfs.system.progress import ProgressDeadline, SoftTimeout

FORK_TIMEOUT = SoftTimeout(60.0)  # seconds, which include loading the program


class ForkedProcess:
    """A supervisor that the fork server has started; see `StartedProcess`."""

    def __init__(self, pid: int, replies: socket.socket) -> None:
        self.pid = pid
        self._replies = replies
        self._status: int | None = None

    def wait(self, timeout: float) -> int:
        """Return the exit status; raises `subprocess.TimeoutExpired`."""
        if self._status is None:
            self._replies.settimeout(timeout)
            try:
                self._status = int(self._replies.recv(16) or -signal.SIGKILL)
            except TimeoutError, BlockingIOError:
                raise subprocess.TimeoutExpired("mount", timeout) from None
        return self._status

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is running."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self._status

    def send_signal(self, number: int) -> None:
        """Signal the process if it is running."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def __del__(self) -> None:
        self._replies.close()


class ForkServerClient:
    """Starts the fork server when it is needed.  Any thread may call the methods.

    The death of the fork server affects no mount, and the next mount starts another.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._server: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def launch(
        self,
        process: ManagedProcess,
        arguments: list[str],
        ready: int,
        variables: Mapping[str, str],
        *,
        take_over: bool = False,
    ) -> ForkedProcess:
        """A `Launcher` for `start_mount`.  With `take_over`, it replaces the running `process`."""
        request = {
            "arguments": arguments,
            "variables": {**variables, LOG_VARIABLE: str(process.log.absolute())},
            "pid_file": str(process.pid_file),
            "take_over": take_over,
        }
        process.log.parent.mkdir(parents=True, exist_ok=True)
        replies, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with replies, self._lock:
            server, requests = self._running()
            try:
                with theirs, open(process.log, "ab", opener=private_opener) as log:
                    passed = [log.fileno(), ready, theirs.fileno()]
                    socket.send_fds(requests, [json.dumps(request).encode()], passed)
                answer = select.poll()
                answer.register(replies, select.POLLIN)
                deadline = ProgressDeadline(FORK_TIMEOUT, lambda: [server.pid])
                deadline.wait(lambda seconds: answer.poll(seconds * 1000))
                replies.settimeout(0)
                child = ForkedProcess(int(replies.recv(16)), replies.dup())
            except (ConnectionError, BlockingIOError, ValueError) as e:
                server.kill()
                server.wait()
                raise DfsError(
                    "the fork server did not start a mount process: see the log of the mount"
                    " service, check its limits for memory and processes, and try again"
                ) from e
        if not take_over:
            process.pid_file.write_text(f"{child.pid}\n")
        return child

    def _running(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        if self._server is not None:
            if self._server[0].poll() is None:
                return self._server
            self._server[1].close()
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        variables = environment("fork_server")
        with theirs:
            server = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [sys.executable, "-P", "-m", "dfs.fuse.fork_server", PADDING],
                stdin=theirs.fileno(),
                start_new_session=True,
                env={k: v for k, v in variables.items() if k not in systemd.VARIABLES},
            )
        self._server = server, ours
        return self._server

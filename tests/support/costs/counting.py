"""Counts the Python calls, task switches and messages that the product needs for some work."""

import contextlib
import sys
from collections import Counter
from pathlib import Path

import trio

import dfs
from dfs.daemon.workers import Worker
from dfs.fuse.kernel.loop import RequestLoop

PRODUCT = f"{Path(dfs.__file__).parent}/"
SIMULATOR = f"{PRODUCT}testing/"


def _is_product(code):
    return code.co_filename.startswith(PRODUCT) and not code.co_filename.startswith(SIMULATOR)


def _name(code):
    return f"{code.co_filename.removeprefix(PRODUCT)}:{code.co_qualname}"


class Costs(trio.abc.Instrument):
    """Calls by function, switches by the task's function, and messages by method."""

    def __init__(self, simulator_tasks=()):
        self._simulator_tasks = simulator_tasks
        self._in_periodic_job = False
        self.calls = Counter()  # Each resumption of a coroutine or generator counts too.
        self.switches = Counter()
        self.messages = Counter()  # requests and replies

    def before_task_step(self, task):
        """Count the steps of the product's tasks.

        A mount that wakes up for the next request does not count. In a real mount, the poller
        does that without a switch, but it cannot run on a virtual clock. Periodic jobs such as
        the comparison of replicas do not count either, since they fall into a sample by chance.
        """
        stack = [frame.f_code for frame, _ in task.iter_await_frames()]
        self._in_periodic_job = Worker.run.__code__ in stack
        if self._in_periodic_job or task in self._simulator_tasks:
            return
        own = [code for code in stack if _is_product(code)]
        if own and RequestLoop.wait_request.__code__ not in own:
            self.switches[_name(own[0])] += 1

    @contextlib.contextmanager
    def counting(self):
        """Count calls and switches during a block."""
        called = []

        def on_call(frame, _event, _argument):
            if not self._in_periodic_job:
                called.append(frame.f_code)

        tracer = sys.gettrace()
        trio.lowlevel.add_instrument(self)
        sys.settrace(on_call)
        try:
            yield
        finally:
            sys.settrace(tracer)
            trio.lowlevel.remove_instrument(self)
        codes = {id(code): code for code in called}  # Hashing the code itself is slow.
        for identity, count in Counter(map(id, called)).items():
            if _is_product(codes[identity]):
                self.calls[_name(codes[identity])] += count

"""Faults that may overlap, and that end independently of each other."""

import contextlib
import threading


class Fault(contextlib.AbstractContextManager):
    """An active fault. It lasts until `end`, or until the end of its `with` block."""

    def __init__(self, faults):
        self._faults = faults

    def end(self):
        """End the fault, unless it has already ended."""
        self._faults.remove(self)

    def __exit__(self, *exc):
        self.end()


class Faults:
    """The active faults of one kind.

    After each change, `apply` gets the settings of all active faults, oldest first, and replaces
    the kernel's configuration. Ending one fault therefore cannot undo another.
    """

    def __init__(self, apply):
        self._apply = apply
        self._active = {}  # Fault -> its setting
        self._lock = threading.RLock()

    def add(self, setting):
        fault = Fault(self)
        with self._lock:
            self._replace(self._active | {fault: setting})
        return fault

    def remove(self, fault):
        with self._lock:
            if fault in self._active:
                remaining = dict(self._active)
                del remaining[fault]
                self._replace(remaining)

    def clear(self):
        with self._lock:
            if self._active:
                self._replace({})

    @contextlib.contextmanager
    def reapplied(self):
        """Hold back changes during the block, and apply the active faults again after it."""
        with self._lock:
            yield
            if self._active:
                self._replace(self._active)

    def _replace(self, active):
        self._apply(list(active.values()))
        self._active = active

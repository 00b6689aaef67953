"""The kernel's caches belong to the machine, where other lanes of tests run at the same time."""

import contextlib
import fcntl

KNOB = "/proc/sys/vm/drop_caches"  # also what is locked


def drop_caches():
    """Have the kernel forget what is clean, once no test relies on it."""
    with open(KNOB, "wb", buffering=0) as knob:
        fcntl.flock(knob, fcntl.LOCK_EX)
        knob.write(b"3")


@contextlib.contextmanager
def caches_kept():
    """No test drops them meanwhile."""
    with open(KNOB, "wb", buffering=0) as knob:
        fcntl.flock(knob, fcntl.LOCK_SH)
        yield

"""The kernel's caches belong to the machine, where other lanes of tests run at the same time."""

import contextlib
import fcntl

KNOB = "/proc/sys/vm/drop_caches"  # also serves as the lock file


def drop_caches():
    """Drop the kernel's clean caches, as soon as no test relies on them."""
    with open(KNOB, "wb", buffering=0) as knob:
        fcntl.flock(knob, fcntl.LOCK_EX)
        knob.write(b"3")


@contextlib.contextmanager
def caches_kept():
    """Keep other tests from dropping the caches during the block."""
    with open(KNOB, "wb", buffering=0) as knob:
        fcntl.flock(knob, fcntl.LOCK_SH)
        yield

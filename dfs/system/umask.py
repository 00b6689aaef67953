"""The file mode creation mask of this process."""

import os
import re

_LINE = re.compile(rb"^Umask:\s*([0-7]+)", re.MULTILINE)


def current_umask() -> int:
    """Return the umask. `os.umask` would change it for a moment, also for other threads."""
    try:
        with open("/proc/self/status", "rb", buffering=0) as status:  # noqa: PTH123 - for speed
            found = _LINE.search(status.read(512))
    except FileNotFoundError:
        found = None
    if found:
        return int(found[1], 8)
    mask = os.umask(0o077)  # Without /proc, the files of another thread are private for a moment.
    os.umask(mask)
    return mask

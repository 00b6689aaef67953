"""How the mounts in the service's container end after the programs that use them.

A reboot sends SIGTERM to all processes at once, and programs then still save their state. Such a
mount therefore obeys SIGTERM only when no container has it. Until then it serves as usual, and the
next service container can take it over. `END_NOW` ends the mounts of all releases at once.
"""

import os
import signal

VARIABLE = "DFS_OUTLIVE_CONTAINERS"  # The container's main process sets it for its mounts.
END_NOW = signal.SIGINT


def waits_for_containers(number: int) -> bool:
    """Whether this mount process or supervisor must put off the signal with this number."""
    return number in (signal.SIGTERM, signal.SIGHUP) and bool(os.environ.get(VARIABLE))

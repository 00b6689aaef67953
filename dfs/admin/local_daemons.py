"""Finds the daemons of a cluster that run on this machine, with or without pid files."""

import os
from collections.abc import Iterable
from pathlib import Path

from dfs.admin.mount_users import pids
from dfs.cluster.map import METADATA
from dfs.system.command_line import command_line
from dfs.system.mountinfo import canonical


def daemons_of(file: Path, roles: Iterable[str] = (METADATA,)) -> list[int]:
    """Return the daemons with these roles whose data directories belong to a cluster file."""
    # Only a slow start gets here, so the others do not pay for these imports.
    from dfs.admin import machine
    from dfs.daemon.datadir import PROGRAMS

    directory = canonical(file.absolute().parent)
    nodes = canonical(machine.DATA) if directory == canonical(machine.ETC) else directory
    wanted = [[b"-m", PROGRAMS[role].encode(), b"--data"] for role in roles]
    found = []
    for pid in pids():
        arguments = command_line(pid)
        for i, data in enumerate(arguments[3:]):  # NODES/NODE/DIRECTORY
            is_data = arguments[i : i + 3] in wanted
            if is_data and canonical(Path(os.fsdecode(data)).parent.parent) == nodes:
                found.append(pid)
    return found

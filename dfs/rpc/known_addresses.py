"""The last addresses of host names, which the processes of one machine share.

A new mount has no answer of its own to fall back on, and a failover starts new mounts just when the
name server may have died with the lost node. Each name has a file with one IP address on each line.
"""

import logging
import os
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from dfs.disk.sharedfile import replace_file

log = logging.getLogger(__name__)

VARIABLE = "DFS_KNOWN_ADDRESSES"  # names the directory; without it, nothing is shared


def share_beside(service_socket: Path) -> bool:
    """Make this process and its children share addresses with the users of a mount service."""
    directory = service_socket.absolute().with_suffix(".addresses")
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        owner = directory.lstat().st_uid
    except OSError as e:
        log.info("this process keeps the daemons' addresses to itself: %s", e)
        return False
    if owner != os.geteuid():  # That user could redirect connections.
        log.warning("%s belongs to another user, and is ignored: remove it", directory)
        return False
    os.environ[VARIABLE] = str(directory)
    return True


def _file_of(host: str) -> Path | None:
    directory = os.environ.get(VARIABLE)
    return Path(directory, quote(host, safe="")) if directory else None


def recall(host: str) -> list[str]:
    """Return the IP addresses that a process of this machine has last found for a name."""
    file = _file_of(host)
    try:
        return file.read_text(errors="replace").split() if file else []
    except OSError as e:
        log.debug("no address of %s is known: %s", host, e)
        return []


def remember(host: str, addresses: Sequence[str]) -> None:
    """Store the name server's answer, which is empty if the name does not exist."""
    file = _file_of(host)
    if file is None or {*addresses} == {*recall(host)}:
        return
    try:
        replace_file(file, "\n".join(addresses).encode(), secret=True)
    except OSError as e:
        log.warning("new mounts will need the name server to find %s: %s", host, e)

"""How a mount process tells the mount service that an operator has evicted it.

A new mount would be a new client, which the servers admit. The service must therefore not restore
an evicted mount. It is not the parent of the process and may be down, so the note is a file.
"""

import logging
import os
from pathlib import Path

from dfs.errors import DfsError

log = logging.getLogger(__name__)

NOTE_VARIABLE = "DFS_EVICTION_NOTE"  # gives a mount process the file's path


def note_eviction(refusal: DfsError | None) -> None:
    """Create the file, if the mount is evicted and belongs to a mount service."""
    if refusal is not None and (path := os.environ.get(NOTE_VARIABLE)):
        try:
            Path(path).touch(0o600)
        except OSError as e:
            log.warning("the mount service may restore this evicted mount: %s", e)

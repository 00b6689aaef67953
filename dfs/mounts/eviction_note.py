"""How a mount process tells the mount service that it is evicted, and why.

The service must not restore such a mount. It is not the parent of the process and may be down, so
the note is a file.
"""

import logging
import os
from pathlib import Path

from dfs.disk.sharedfile import replace_file
from dfs.errors import DfsError

log = logging.getLogger(__name__)

NOTE_VARIABLE = "DFS_EVICTION_NOTE"  # gives a mount process the file's path


def note_eviction(refusal: DfsError | None) -> None:
    """Create the file, if the mount is evicted and belongs to a mount service."""
    if refusal is not None and (path := os.environ.get(NOTE_VARIABLE)):
        try:
            replace_file(Path(path), str(refusal).encode(errors="replace"), secret=True)
        except OSError as e:
            log.warning("the mount service may restore this evicted mount: %s", e)


def read_eviction(note: Path) -> str:
    """Return the reason in a note, or "" if there is no note."""
    try:
        reason = note.read_text(errors="replace")
    except FileNotFoundError:
        return ""
    return reason or "an operator has evicted it"  # COMPAT(0.4): its notes are empty

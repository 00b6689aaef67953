"""How a mount process tells `dfs umount` that it has lost data.

The command is not the parent of the process, and cannot read its log in general. The process
therefore keeps the message in a memory file, which the command opens through /proc before it
unmounts. The file stays readable after the process has exited.

Success is stated and never inferred: the file of a writable mount holds `UNFINISHED` from the
start, and only a confirmed last commit empties it. With `--survive`, the supervisor has that file.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from dfs.system import linux

NAME = "dfs-outcome"
# This message holds only if the process exits without replacing it.
UNFINISHED = "the mount process died before its last commit was confirmed; check the latest files"


class MountOutcome:
    """The memory file of this process."""

    def __init__(self) -> None:
        self._file = linux.memfd_create(NAME)

    def set(self, message: str) -> None:
        """Replace the message. An empty one means that nothing was lost."""
        os.ftruncate(self._file, os.pwrite(self._file, message.encode(errors="replace"), 0))

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


@contextlib.contextmanager
def open_outcomes(pids: Iterable[int], name: str = NAME) -> Iterator[list[BinaryIO]]:
    """Open the memory files of these processes. Those of release 0.3 and older have none."""
    with contextlib.ExitStack() as stack:
        found: list[BinaryIO] = []
        for pid in pids:
            with contextlib.suppress(OSError):  # The process has ended, or is another user's.
                for path in Path(f"/proc/{pid}/fd").iterdir():
                    with contextlib.suppress(FileNotFoundError):  # The descriptor was closed.
                        if str(path.readlink()).startswith(f"/memfd:{name}"):
                            found.append(stack.enter_context(path.open("rb")))
        yield found

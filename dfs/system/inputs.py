"""The reader of every input that a user names and that dfs keeps in memory, and their limits.

An input may be a pipe or a device, so the reader never asks for its size and never seeks. It stops
one byte after the limit. `docs/reference/limits.md` states the limits, and
`tests/unit/test_bounded_reads.py` keeps other ways to read a whole input out of the source.
"""

import io
import os
import select
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import BinaryIO, NamedTuple

from dfs.errors import ConfigError, DfsError, InvalidArgument, StoreFailed

DEPTH = 100  # levels of nesting that every parser accepts; Python's stack allows some more
_KIB = 1 << 10
_MIB = 1 << 20
_PIECE = 64 * _KIB  # Python allocates what a read asks for, however little the input has.


class InputLimit(NamedTuple):
    """The most bytes that one kind of input may have, and the error for a larger one."""

    kind: str
    size: int
    advice: str
    error: type[DfsError] = ConfigError

    def refusal(self, name: object) -> DfsError:
        """The error that names the input, the limit and the next step."""
        size = f"{self.size // _KIB} KiB" if self.size % _MIB else f"{self.size // _MIB} MiB"
        return self.error(f"{name} is larger than {size}, the limit for {self.kind}: {self.advice}")


ANSWER = InputLimit("an answer", 4 * _KIB, "answer y or n")
BACKUP_OBJECT = InputLimit(
    "an object of a backup", 512 * _MIB, "check that no other program writes there", StoreFailed
)
CLUSTER_FILE = InputLimit(
    "a cluster file", 4 * _MIB, "name a cluster.json, or a file from `dfs user add`"
)
CLUSTER_MAP = InputLimit("a cluster map", 64 * _MIB, "copy the file `map` from another node")
CONFIGURATION = InputLimit("a configuration file", _MIB, "check that it is the right file")
KEY = InputLimit("a key", 64 * _MIB, "supply only the passphrase or key")
LAYOUT = InputLimit("a node list", 4 * _MIB, "name the YAML or JSON file that lists the nodes")
PATTERNS = InputLimit(
    "a pattern file", 16 * _MIB, "use wildcards, or exclude whole directories", InvalidArgument
)
PEM_FILE = InputLimit(
    "a credential or certificate", CLUSTER_FILE.size, "name a PEM file with certificates or a key"
)
PID_FILE = InputLimit("a pid file", 4 * _KIB, "choose another path, or remove a damaged pid file")
SETTING = InputLimit("a token or setting", 128 * _KIB, "name a file that holds only the value")


def too_deep(name: object) -> ConfigError:
    """The error for a document whose nesting exceeds what its parser can follow."""
    return ConfigError(
        f"{name} is nested too deeply, with more than {DEPTH} levels: check that it is the right"
        " file"
    )


def read_stream(read: Callable[[int], bytes], name: object, limit: InputLimit) -> bytes:
    """Call `read` until the input ends. Raises `limit.error` or `OSError`, both with `name`."""
    pieces = []
    room = limit.size
    try:
        while piece := read(min(_PIECE, room + 1)):
            room -= len(piece)
            if room < 0:
                raise limit.refusal(name)
            pieces.append(piece)
    except OSError as e:
        raise OSError(e.errno, e.strerror, str(name)) from e
    return b"".join(pieces)


def read_some(file: BinaryIO, size: int) -> bytes:
    """Wait for up to `size` bytes of an open file. Only its end gives b"". Raises `OSError`."""
    # The `read` of a buffer would swallow the first Ctrl-D on a terminal.
    read: Callable[[int], bytes] = getattr(file, "read1", file.read)
    piece = read(size)
    if piece or _is_blocking(file):
        return piece
    # Another program has made a shared pipe non-blocking, and so a pause looks like the end.
    poll = select.poll()
    poll.register(file, select.POLLIN)
    poll.poll()
    return read(size)


def _is_blocking(file: BinaryIO) -> bool:
    raw = getattr(file, "raw", file)
    return not isinstance(raw, io.FileIO) or os.get_blocking(raw.fileno())


def read_open(file: BinaryIO, name: object, limit: InputLimit) -> bytes:
    """The rest of an open file. See `read_stream`."""
    return read_stream(partial(read_some, file), name, limit)


def read_file(path: Path, limit: InputLimit) -> bytes:
    """The content of a file, a pipe or a device. See `read_stream`."""
    with path.open("rb", buffering=0) as file:
        return read_stream(file.read, path, limit)


def read_line(file: BinaryIO, name: object, limit: InputLimit) -> bytes:
    """The next short line of an open file, without its line feed. See `read_stream`."""
    return read_stream(lambda _: read_some(file, 1).removesuffix(b"\n"), name, limit)


def name_of(file: BinaryIO) -> str:
    """What messages call an open file."""
    name = getattr(file, "name", None)
    if not isinstance(name, str):
        return "the input"
    return "standard input" if name == "<stdin>" else name

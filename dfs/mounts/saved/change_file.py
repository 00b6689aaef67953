"""The format of a file of saved changes.

    magic "dfssaved", version u32
    frames   length u32, then one MessagePack value: first the `SavedHeader` as a map, and then the
             records of `dfs.client.saved.records`, which are sealed if the volume is encrypted
    end      length 0, then the BLAKE3 hash of all earlier bytes

Numbers are big-endian.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from struct import Struct
from typing import IO, Any, NamedTuple

from blake3 import blake3

from dfs.base.codec import pack, unpack
from dfs.errors import Corrupt, RemoteProtocolError, WrongVersion
lazy from dfs.chunks.sealing import Sealer

MAGIC, VERSION = b"dfssaved", 1
MAX_FRAME = 65 << 20  # bytes: the longest value that can be decoded, and its seal
_START = Struct(">8sI")
_LENGTH = Struct(">I")


class SavedHeader(NamedTuple):
    """What is known about saved changes without the volume's key."""

    cluster_file: bytes
    cluster_id: bytes
    volume: str
    volume_id: bytes
    mountpoint: bytes
    encrypted: bool
    saved_at: int = 0  # nanoseconds since the epoch
    size: int = 0  # the approximate bytes of the changes


def file_parts(
    header: SavedHeader, records: Iterable[Sequence[object]], sealer: Sealer | None
) -> Iterator[bytes]:
    """Yield the bytes of a file."""
    frames: Iterable[bytes] = map(pack, records)
    if sealer is not None:
        frames = (sealer.seal(at, frame, compressed=False) for at, frame in enumerate(frames))
    digest = blake3(start := _START.pack(MAGIC, VERSION))
    yield start
    for frame in chain([pack(header._asdict())], frames, [b""]):
        for part in _LENGTH.pack(len(frame)), frame:
            digest.update(part)
            yield part
    yield digest.digest()


def read_header(file: IO[bytes]) -> SavedHeader:
    """Read the header without the check of the whole file. Raises `Corrupt` or `WrongVersion`."""
    try:
        return SavedHeader(**unpack(next(_frames(file))))
    except (RemoteProtocolError, TypeError, StopIteration) as e:
        raise Corrupt(f"{file.name} has a damaged header") from e


def read_records(file: IO[bytes], sealer: Sealer | None) -> Iterator[Any]:
    """Check the whole file, and then yield its records. Raises `Corrupt` or `WrongVersion`."""
    for _ in _frames(file):
        pass
    file.seek(0)
    frames = _frames(file)
    next(frames)
    for at, frame in enumerate(frames):
        yield unpack(frame if sealer is None else sealer.open(at, frame, compressed=False))


def _frames(file: IO[bytes]) -> Iterator[bytes]:
    digest = blake3()

    def read(size: int) -> bytes:
        if size > MAX_FRAME or len(data := file.read(size)) < size:
            raise Corrupt(f"{file.name} is damaged or incomplete")
        digest.update(data)
        return data

    magic, version = _START.unpack(read(_START.size))
    if magic != MAGIC:
        raise Corrupt(f"{file.name} is not a file of saved changes")
    if version != VERSION:
        raise WrongVersion(f"{file.name} has format {version}: apply it with a newer release")
    while frame := read(*_LENGTH.unpack(read(_LENGTH.size))):
        yield frame
    if digest.digest() != file.read(digest.digest_size):
        raise Corrupt(f"{file.name} is damaged: its checksum is wrong")

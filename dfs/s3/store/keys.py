"""The mapping of object keys to paths."""

from typing import NamedTuple

from dfs.base.formatting import printable
from dfs.s3.errors import S3Error
from dfs.volume.items import MAX_NAME

MAX_KEY = 1024  # bytes
STAGING = b".dfs-s3"  # the directory of multipart uploads, in the root
BEYOND = b"\xff"  # sorts after every key, because UTF-8 never contains this byte


class KeyPath(NamedTuple):
    """The names that lead from the root to a file or, for a key that ends in `/`, a directory."""

    names: tuple[bytes, ...]
    is_dir: bool = False

    @property
    def key(self) -> bytes:
        """The path as a key."""
        return b"/".join(self.names) + b"/" * self.is_dir


def parse_key(key: bytes) -> KeyPath:
    """Return the path of a key. Raises KeyTooLongError or InvalidArgument if it has none."""
    if len(key) > MAX_KEY:
        raise S3Error("KeyTooLongError", f"The key has {len(key)} bytes; the limit is {MAX_KEY}.")
    names = tuple(key.removesuffix(b"/").split(b"/"))
    if max(map(len, names)) > MAX_NAME:
        raise S3Error(
            "KeyTooLongError",
            f"The key {shown(key)} has more than {MAX_NAME} bytes without a slash.",
        )
    if not {b"", b".", b".."}.isdisjoint(names):
        cause = "a component is empty, '.' or '..'"
    elif b"\0" in key or not is_utf8(key):
        cause = "it contains NUL or is not UTF-8"
    elif names[0] == STAGING:
        cause = f"{shown(STAGING)} is reserved for multipart uploads"
    else:
        return KeyPath(names, key.endswith(b"/"))
    raise S3Error(
        "InvalidArgument", f"The key {shown(key)} cannot be a path: {cause}. Choose another key."
    )


def possible_path(key: bytes) -> KeyPath | None:
    """Return the path of a key, or None if no object can have this key."""
    try:
        return parse_key(key)
    except S3Error:
        return None


def is_utf8(key: bytes) -> bool:
    """Whether the bytes are valid UTF-8."""
    return key.isascii() or key.decode(errors="ignore").encode() == key


def common_prefix(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    """Return the key up to and including the first delimiter after `prefix`, if there is one."""
    at = key.find(delimiter, len(prefix)) if delimiter else -1
    return key[: at + len(delimiter)] if at >= 0 else None


def shown(key: bytes) -> str:
    """Quote a key for a message."""
    return f"'{printable(key[:MAX_KEY].decode(errors='surrogateescape'))}'"

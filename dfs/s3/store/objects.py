"""The values that the store exchanges with its caller."""

from collections.abc import AsyncIterator
from typing import NamedTuple, Protocol

from dfs.s3.errors import S3Error
from dfs.s3.store.keys import shown


class ObjectInfo(NamedTuple):
    """One version of an object. `mtime` is in nanoseconds, and `etag` has no quotes."""

    key: bytes
    size: int
    mtime: int
    etag: str
    headers: dict[str, str]
    checksums: dict[str, str]
    part_runs: tuple[tuple[int, int], ...] = ()  # (size, count) of consecutive equal parts
    upload_id: str = ""  # of the multipart upload that created the object

    @property
    def parts(self) -> tuple[int, ...]:
        """The sizes of the parts of a multipart object, or () if they are unknown."""
        return tuple(size for size, count in self.part_runs for _ in range(count))


class Condition(NamedTuple):
    """What a write requires of the current object. `if_match` is an ETag, or `*` for any."""

    if_match: str | None = None
    if_none_match: bool = False

    def check(self, key: bytes, current: ObjectInfo | None) -> None:
        """Raise PreconditionFailed, or NoSuchKey if `if_match` finds no object."""
        if current is None:
            if self.if_match is not None:
                raise no_such_key(key)
        elif self.if_none_match:
            raise S3Error("PreconditionFailed", f"The object {shown(key)} already exists.")
        elif self.if_match not in (None, "*", current.etag):
            raise S3Error("PreconditionFailed", f"The object {shown(key)} has another ETag.")


ALWAYS = Condition()


class Body(Protocol):
    """The content of a request. Its digests are known once the iteration has ended."""

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield the blocks. An exception, even after the last block, cancels the write."""

    @property
    def length(self) -> int | None:
        """The size in bytes, if the request declares it."""

    @property
    def md5(self) -> bytes:
        """The MD5 digest."""

    @property
    def checksums(self) -> dict[str, str]:
        """The checksums in base64, by algorithm."""


def no_such_key(key: bytes) -> S3Error:
    """Return the error for a missing object."""
    return S3Error("NoSuchKey", f"The object {shown(key)} does not exist.")

"""The headers and checksums that are stored with an object, in requests and responses."""

from collections.abc import Mapping

from dfs.s3.auth.checksums import ALGORITHMS
from dfs.s3.request import HEADER_NAME, HEADER_VALUE

USER_PREFIX = "x-amz-meta-"
STANDARD_HEADERS = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
)
CHECKSUM_HEADERS = {name: f"x-amz-checksum-{name}" for name in ALGORITHMS}
CHECKSUM_ELEMENTS = {name: f"Checksum{name.upper()}" for name in ALGORITHMS}
COMPOSITE, FULL_OBJECT = "COMPOSITE", "FULL_OBJECT"


def object_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """The headers that belong to an object.

    Stored headers pass through this too, because any writer of the volume can change them.
    """
    kept = {
        name: value.strip(" \t")
        for name, value in headers.items()
        if name in STANDARD_HEADERS or name.startswith(USER_PREFIX)
        if HEADER_NAME.fullmatch(name) and HEADER_VALUE.fullmatch(value)
    }
    codings = kept.pop("content-encoding", "").split(",")
    if coding := ",".join(c for c in codings if c.strip() != "aws-chunked").strip():
        kept["content-encoding"] = coding
    return kept


def checksum_type(checksums: Mapping[str, str]) -> str | None:
    """Whether an object's checksum covers its data or the checksums of its parts."""
    if not checksums:
        return None
    return COMPOSITE if any("-" in value for value in checksums.values()) else FULL_OBJECT


def to_fields(checksums: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    """Checksums under their `CHECKSUM_HEADERS` or `CHECKSUM_ELEMENTS`."""
    return {field: checksums[name] for name, field in names.items() if name in checksums}


def from_fields(fields: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    """The inverse of `to_fields`."""
    return {name: fields[field] for name, field in names.items() if fields.get(field)}

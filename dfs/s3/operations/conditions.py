"""Conditional requests and byte ranges (RFC 9110, sections 13 and 14)."""

import datetime as dt
import re
from collections.abc import Mapping
from email.utils import parsedate_to_datetime

from dfs.s3.documents import moment
from dfs.s3.errors import S3Error
from dfs.s3.store.objects import Condition, ObjectInfo

_RANGE = re.compile("bytes=([0-9]{0,20})-([0-9]{0,20})")


def quoted(etag: str) -> str:
    """An ETag as it appears in headers and documents."""
    return f'"{etag}"'


def unquoted(etag: str) -> str:
    """An ETag that a client sent, with or without quotes."""
    return etag.strip().strip('"')


def write_condition(headers: Mapping[str, str]) -> Condition:
    """The condition of a write, which the store tests in the transaction that commits it."""
    match = headers.get("if-match")
    if unquoted(headers.get("if-none-match", "*")) != "*" or "," in (match or ""):
        raise S3Error(
            "NotImplemented", "A write supports only If-None-Match: *, and If-Match with one ETag."
        )
    return Condition(match and unquoted(match), "if-none-match" in headers)


def is_modified(headers: Mapping[str, str], info: ObjectInfo, prefix: str = "") -> bool:
    """Evaluate the conditions of a read: False means 304, and a failed one raises 412."""
    modified = moment(info.mtime)
    if (tags := headers.get(f"{prefix}if-match")) is not None:
        if not _matches(tags, info):
            raise S3Error("PreconditionFailed", f"The object's ETag is not in {prefix}if-match.")
    elif (since := _date(headers.get(f"{prefix}if-unmodified-since"))) and modified > since:
        raise S3Error("PreconditionFailed", f"The object was modified after {since}.")
    if (tags := headers.get(f"{prefix}if-none-match")) is not None:
        # If-None-Match also accepts weak ETags, which begin with W/.
        return not _matches(tags.replace('W/"', '"'), info)
    since = _date(headers.get(f"{prefix}if-modified-since"))
    return since is None or modified > since


def check_copy_source(headers: Mapping[str, str], info: ObjectInfo) -> None:
    """Raise `S3Error` unless all `x-amz-copy-source-if-*` headers hold."""
    if not is_modified(headers, info, "x-amz-copy-source-"):
        raise S3Error("PreconditionFailed", "The source of the copy was not modified.")


def read_range(headers: Mapping[str, str], info: ObjectInfo) -> tuple[int, int] | None:
    """The start and the exclusive end that `Range` selects; None means the whole object."""
    text = headers.get("range")
    # If-Range has an ETag or a date. If the object no longer matches it, `Range` is ignored.
    version = headers.get("if-range", info.etag)
    if text is None or (unquoted(version) != info.etag and _date(version) != moment(info.mtime)):
        return None
    first, last = _bounds(text)
    if first is None:  # In `bytes=-N`, N is the number of bytes at the end.
        start = max(0, info.size - (last or 0))
        end = info.size
    else:
        start = first
        end = info.size if last is None else min(last + 1, info.size)
    if start >= end:
        raise _outside(info)
    return start, end


def copy_range(headers: Mapping[str, str], info: ObjectInfo) -> tuple[int, int]:
    """The start and the exclusive end of the source of UploadPartCopy."""
    if (text := headers.get("x-amz-copy-source-range")) is None:
        return 0, info.size
    first, last = (None, None) if "," in text else _bounds(text)
    if first is None or last is None:
        raise S3Error("InvalidArgument", "The range of a copy must be bytes=FIRST-LAST.")
    if not first <= last < info.size:
        raise _outside(info)
    return first, last + 1


def _bounds(text: str) -> tuple[int | None, int | None]:
    """Return the numbers before and after the dash of a range; None for an omitted one."""
    if "," in text:
        raise S3Error("NotImplemented", "Several ranges are not supported: send one per request.")
    if not (found := _RANGE.fullmatch(text)):
        raise S3Error("InvalidArgument", "A range must be bytes=FIRST-LAST, FIRST- or -LENGTH.")
    return int(found[1]) if found[1] else None, int(found[2]) if found[2] else None


def _outside(info: ObjectInfo) -> S3Error:
    message = f"The range is not within the object, which has {info.size} bytes."
    return S3Error("InvalidRange", message, {"Content-Range": f"bytes */{info.size}"})


def _matches(tags: str, info: ObjectInfo) -> bool:
    return any(unquoted(tag) in ("*", info.etag) for tag in tags.split(","))


def _date(text: str | None) -> dt.datetime | None:
    """HTTP requires that a condition with an invalid date counts as absent."""
    try:
        date = parsedate_to_datetime(text) if text else None
    except ValueError, OverflowError:
        return None
    return date and date.replace(tzinfo=date.tzinfo or dt.UTC)

"""The signed policy of a form upload, which limits the fields and the size of the file."""

import base64
import datetime as dt
import json
from collections.abc import AsyncIterable, AsyncIterator, Mapping
from math import inf
from typing import NamedTuple

from dfs.s3.errors import S3Error

_EXEMPT = ("policy", "x-amz-signature")  # the fields that need no condition
_EXEMPT_PREFIX = "x-ignore-"


class SizeRange(NamedTuple):
    """The sizes in bytes that a file may have, including both ends."""

    least: int = 0
    most: float = inf


class SizedBlocks:
    """Passes blocks on, and raises `S3Error` as soon as their size cannot be in a range."""

    def __init__(self, blocks: AsyncIterable[bytes], sizes: SizeRange) -> None:
        self._blocks: AsyncIterator[bytes] = aiter(blocks)
        self._sizes = sizes
        self._size = 0

    def __aiter__(self) -> SizedBlocks:
        return self

    async def __anext__(self) -> bytes:
        least, most = self._sizes
        if (block := await anext(self._blocks, None)) is None:
            if self._size < least:
                raise S3Error("EntityTooSmall", f"The policy requires at least {least} bytes.")
            raise StopAsyncIteration
        self._size += len(block)
        if self._size > most:
            raise S3Error("EntityTooLarge", f"The policy allows at most {most} bytes.")
        return block


def check_policy(fields: Mapping[str, str], now: float) -> SizeRange:
    """Raise `S3Error` unless the field `policy` allows all fields at `now` (Unix time)."""
    expiration, conditions = _decode(fields["policy"])
    if now > expiration:
        raise S3Error("AccessDenied", "The policy of the form has expired. Ask for a new one.")
    sizes = SizeRange()
    covered = set(_EXEMPT)
    for condition in conditions:
        match condition:
            case ["content-length-range", least, most]:
                sizes = SizeRange(max(sizes.least, _size(least)), min(sizes.most, _size(most)))
            case [str(test), str(name), str(operand)] if name.startswith("$"):
                covered.add(_check_field(fields, test.lower(), name[1:].lower(), operand))
            case dict() if condition and all(type(value) is str for value in condition.values()):
                covered.update(
                    _check_field(fields, "eq", n.lower(), v) for n, v in condition.items()
                )
            case _:
                raise _invalid(f"the condition {condition!r:.200} has an unknown form")
    if extra := [name for name in fields.keys() - covered if not name.startswith(_EXEMPT_PREFIX)]:
        raise S3Error(
            "AccessDenied", f"The policy has no condition for {', '.join(sorted(extra)):.200}."
        )
    return sizes


def _decode(policy: str) -> tuple[float, list[object]]:
    try:
        match json.loads(base64.b64decode(policy)):
            case {"expiration": str(text), "conditions": list(conditions)}:
                expiration = dt.datetime.fromisoformat(text)
                zone = expiration.tzinfo or dt.UTC
                return expiration.replace(tzinfo=zone).timestamp(), conditions
    except (ValueError, RecursionError) as e:
        raise _invalid("it is not JSON in base64, or its expiration is not an ISO 8601 time") from e
    raise _invalid("it needs `expiration` and `conditions`")


def _check_field(fields: Mapping[str, str], test: str, name: str, operand: str) -> str:
    """Raise `S3Error` unless a field meets a condition, and return the field's name."""
    if test not in ("eq", "starts-with"):
        raise _invalid(f"the test {test!r:.100} is unknown")
    value = fields.get(name, "")
    # A browser uses the last of several content types, so each must meet the condition.
    values = map(str.strip, value.split(",")) if name == "content-type" else [value]
    if not (value == operand if test == "eq" else all(v.startswith(operand) for v in values)):
        raise S3Error(
            "AccessDenied", f"The field {name:.100} fails the condition {test} {operand!r:.200}."
        )
    return name


def _size(value: object) -> int:
    if not (str(value).isascii() and str(value).isdigit() and len(str(value)) < 20):
        raise _invalid("content-length-range needs two numbers of bytes")
    return int(str(value))


def _invalid(cause: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"The policy of the form is invalid: {cause}.")

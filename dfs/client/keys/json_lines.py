"""Reads a file of JSON objects: one on each line, or indented as `jq` prints them by default."""

import codecs
import io
import json
import re
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import BinaryIO, NamedTuple, NoReturn

from dfs.errors import Corrupt

MAX_LINE = 64 << 20  # characters of an object; JSON takes up to six for each byte of a value
MAX_BLANK = 1 << 20  # characters of consecutive blank lines
MAX_PARTS = 1 << 21  # of an object: twice as many as fit into the values of a key
_PART = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[,\[{]')  # a string, a comma or an opening bracket
_MAX_DIGITS = 100
_COMPRESSED = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}
_USE_JQ = "unpack a list with `jq -c '.[]'`"


class WrittenNumber(float):
    """A number with its spelling in the file, which a `float` would round or shorten."""

    def __init__(self, text: str) -> None:
        self.text = text


class JsonLine(NamedTuple):
    """An object, the number of the line on which it begins, and its bytes without the line end."""

    number: int
    text: bytes
    fields: dict[str, object]


def invalid_line(number: int, why: object) -> Corrupt:
    """The error for a line."""
    return Corrupt(f"line {number} is not valid: {why}")


def read_objects(file: BinaryIO) -> Iterator[JsonLine]:
    """Yield the objects of a seekable file. Raises `Corrupt` at any point."""
    lines = enumerate(_lines(file), 1)
    blank = 0
    for number, line in lines:
        blank = blank + len(line) if line.isspace() else 0
        if blank > MAX_BLANK:
            why = f"the blank lines up to it have more than {MAX_BLANK} characters; remove them"
            raise invalid_line(number, why)
        if not blank:
            text = _indented(number, line, lines) if line.rstrip() == "{" else line
            yield _parse(number, text)


def compact(value: object) -> str:
    """A part of a line as JSON without spaces, with each number as it was written."""
    parts, left = list[str](), [value]  # Recursion would refuse documents that the decoder takes.
    while left:
        item = left.pop()
        if isinstance(item, _Punctuation | WrittenNumber):
            parts.append(item.text)
        elif isinstance(item, list | dict):
            left += reversed([*_tokens(item)])
        else:
            parts.append(_ENCODER.encode(item))
    return "".join(parts)


class _Punctuation(NamedTuple):
    text: str


def _tokens(container: list[object] | dict[object, object]) -> Iterator[object]:
    """The members of a list or an object, with the punctuation around them."""
    opening, closing = ("[", "]") if isinstance(container, list) else ("{", "}")
    yield _Punctuation(opening)
    for index, member in enumerate(container):
        if index:
            yield _Punctuation(",")
        yield member
        if isinstance(container, dict):
            yield _Punctuation(":")
            yield container[member]
    yield _Punctuation(closing)


def _lines(file: BinaryIO) -> Iterator[str]:
    """Decode a seekable file. PowerShell writes redirected output as UTF-16."""
    start = file.read(8)
    file.seek(0)
    for magic, program in _COMPRESSED.items():
        if start.startswith(magic):
            raise Corrupt(f"the file is compressed: run `{program} -dc FILE | dfs kv import -`")
    is_wide = start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding, errors = ("utf-16", "surrogatepass") if is_wide else ("utf-8-sig", "surrogateescape")
    text = io.TextIOWrapper(file, encoding, errors, newline="\n")
    try:
        yield from iter(partial(text.readline, MAX_LINE + 1), "")
    except UnicodeDecodeError as e:
        raise Corrupt("the file is cut off within a UTF-16 character: copy it again") from e
    finally:
        if not file.closed:
            text.detach()


def _indented(number: int, first: str, lines: Iterator[tuple[int, str]]) -> str:
    """The text of an object, up to the brace in the first column."""
    text = io.StringIO()
    text.write(first)
    for at, line in lines:
        if at - number > MAX_PARTS:
            raise _too_many(number, "lines")
        text.write(line)
        if line.startswith("}") or text.tell() > MAX_LINE:
            return text.getvalue()
    raise invalid_line(number, "its object has no end, so the file may be cut off")


def _parse(number: int, line: str) -> JsonLine:
    if len(line) > MAX_LINE:
        why = f"its object has more than {MAX_LINE} characters; write one key on each line"
        raise invalid_line(number, why)
    text = line.rstrip("\r\n")
    if text.lstrip().startswith("["):
        raise invalid_line(number, f"it is not a JSON object; {_USE_JQ}")
    # Decoding needs up to 30 times the memory of the text.
    if len(text) > MAX_PARTS and any(islice(_PART.finditer(text), MAX_PARTS, None)):
        raise _too_many(number, "parts")
    try:
        data = text.encode()
        fields = _DECODER.decode(text)
    except UnicodeEncodeError as e:
        why = 'it is not UTF-8; convert the file, or write binary data as {"hex": ...}'
        raise invalid_line(number + text.count("\n", 0, e.start), why) from e
    except json.JSONDecodeError as e:
        why = f"it is not JSON ({e.msg.removesuffix(' at')} at column {e.colno})"
        if "\r" in text and "\n" not in text:
            why += "; end each line with LF or CRLF"
        elif not line.endswith("\n") and text.startswith("{"):
            why += ", so the file may be cut off"
        raise invalid_line(number + e.lineno - 1, why) from e
    except (ValueError, RecursionError) as e:
        raise invalid_line(number, f"{e!s:.200}") from e
    if not isinstance(fields, dict):
        raise invalid_line(number, 'it is not a JSON object such as {"key": ..., "value": ...}')
    return JsonLine(number, data, fields)


def _too_many(number: int, what: str) -> Corrupt:
    why = f"its object has more than {MAX_PARTS} {what}; write one key on each line"
    return invalid_line(number, why)


def _unique_fields(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields: dict[str, object] = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"the field {name!r:.60} is repeated")
        fields[name] = value
    return fields


def _integer(text: str) -> int | WrittenNumber:
    """An `int` has no negative zero, and Python refuses to convert very long ones."""
    return WrittenNumber(text) if text == "-0" or len(text) > _MAX_DIGITS else int(text)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f'{name} is not JSON compliant; write "{name}" to store that text')


_ENCODER = json.JSONEncoder(ensure_ascii=False)
_DECODER = json.JSONDecoder(
    object_pairs_hook=_unique_fields,
    parse_float=WrittenNumber,
    parse_int=_integer,
    parse_constant=_refuse_constant,
)

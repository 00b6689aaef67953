"""Reads an upload from an HTML form (RFC 7578): some fields, and then one streamed file."""

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from email.message import Message
from email.parser import HeaderParser
from email.utils import collapse_rfc2231_value

from dfs.s3.errors import S3Error
from dfs.s3.request import HEADER_NAME, S3Request, header_value

MAX_FIELDS = 32 << 10  # bytes besides the file, which can be read before the sender is known
MAX_PART_HEAD = 2048  # characters; the time to parse parameters can grow with their square
SIGNATURE_FIELDS = ("x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature")
RESULT_FIELDS = ("success_action_redirect", "success_action_status", "redirect")
_MEDIA_TYPE = "multipart/form-data"
_END = b"--"  # follows the last delimiter
_BOUNDARY_IN_DATA = "its boundary also occurs in its data"
_BOUNDARY = re.compile(r"[ -~]{1,70}")
_HEADER_FIELDS = ("x-amz-", "content-", "cache-control", "expires", "if-")
_PROMISES = ("if-", "x-amz-server-side-encryption")  # HTTP headers that must not be ignored
_FILENAME = "${filename}"
_RENAMED = {"acl": "x-amz-acl", "tagging": "x-amz-tagging"}


@dataclass(frozen=True, slots=True)
class UploadForm:
    """A form up to its file. As in Amazon S3, the fields after the file are ignored."""

    fields: dict[str, str]  # by lower-case name; `bucket` and `key` are those of the upload
    file: AsyncIterator[bytes]  # raises `S3Error` if the form is truncated or has another file

    def as_request(self, post: S3Request) -> S3Request:
        """The request that carried the form, with the fields in place of its key and options."""
        headers = {
            _RENAMED.get(name, name): header_value(name, value)
            for name, value in self.fields.items()
            if name in _RENAMED
            or (name.startswith(_HEADER_FIELDS) and name not in SIGNATURE_FIELDS)
        }
        headers |= {name: text for name, text in post.headers.items() if name.startswith(_PROMISES)}
        query = {name: self.fields[name] for name in RESULT_FIELDS if name in self.fields}
        return replace(
            post, key=self.fields["key"].encode(), query=query, headers=headers, form=True
        )


def is_form(request: S3Request) -> bool:
    """Whether a request is a form upload, whose signature is in its body."""
    if request.method != "POST" or not request.bucket or request.key or request.query:
        return False
    return request.headers.get("content-type", "").lower().startswith(_MEDIA_TYPE)


async def read_form(request: S3Request, body: AsyncIterator[bytes]) -> UploadForm:
    """Read the fields before the file. Raises `S3Error`."""
    boundary = _parameter(_headers(f"content-type: {request.headers['content-type']}"), "boundary")
    if not _BOUNDARY.fullmatch(boundary):
        raise _malformed("its Content-Type has no valid boundary")
    reader = _FormReader(body)
    delimiter = f"\r\n--{boundary}".encode()
    fields: dict[str, str] = {}
    await reader.text_before(delimiter)
    while True:
        name, head = await reader.field_head()
        if name == "file":
            break
        if not HEADER_NAME.fullmatch(name) or name in fields:
            raise _malformed(f"the field name {name[:100]!r} is invalid or repeated")
        fields[name] = await reader.text_before(delimiter)
    filename = re.split(r"[/\\]", _parameter(head, "filename", "content-disposition"))[-1]
    if sum(text.count(_FILENAME) for text in fields.values()) * len(filename) > MAX_FIELDS:
        raise _too_long()
    fields = {name: text.replace(_FILENAME, filename) for name, text in fields.items()}
    if not fields.get("key"):
        raise S3Error("InvalidArgument", "The form needs the field `key` before the field `file`.")
    if fields.setdefault("bucket", request.bucket) != request.bucket:
        raise S3Error("AccessDenied", "The field `bucket` differs from the bucket in the URL.")
    # This is how a browser sends a file input that the user has left empty.
    nameless = head.get_param("filename", header="content-disposition") == ""
    return UploadForm(fields, _FileBlocks(reader, delimiter, needs_data=nameless))


class _FormReader:
    """Splits a stream at delimiters, and holds no more than one of its blocks."""

    def __init__(self, source: AsyncIterator[bytes]) -> None:
        self._source = source
        self._buffer = b"\r\n"  # the first delimiter need not follow a line break
        self._allowed = MAX_FIELDS  # bytes that `text_before` may still read

    async def block_before(self, delimiter: bytes) -> tuple[bytes, bool]:
        """Return the next bytes before a delimiter, and whether the delimiter followed them."""
        while True:
            block, found, rest = self._buffer.partition(delimiter)
            if found:
                self._buffer = rest
                return block, True
            if len(block) > len(delimiter):  # its end may be the start of the delimiter
                self._buffer = block[-len(delimiter) :]
                return block[: -len(delimiter)], False
            await self._read_more()

    async def _read_more(self) -> None:
        if (more := await anext(self._source, None)) is None:
            raise _malformed("it is truncated, or lacks the field `file`")
        self._buffer += more

    async def text_before(self, delimiter: bytes) -> str:
        """Return everything before a delimiter, which counts towards `MAX_FIELDS`."""
        text = bytearray()
        ended = False
        while not ended:
            block, ended = await self.block_before(delimiter)
            text += block
            self._allowed -= len(block) + ended * len(delimiter)
            if self._allowed < 0:
                raise _too_long()
        try:
            return text.decode()
        except UnicodeDecodeError as e:
            raise _malformed("a field is not UTF-8") from e

    async def field_head(self) -> tuple[str, Message]:
        """Return the lower-case name and the headers of the field after a delimiter."""
        padding, _, text = (await self.text_before(b"\r\n\r\n")).partition("\r\n")
        if padding.strip():
            raise _malformed(_BOUNDARY_IN_DATA)
        head = _headers(text)
        return _parameter(head, "name", "content-disposition").lower(), head

    async def skip_rest(self, delimiter: bytes) -> None:
        """Read what follows the file. Raises `S3Error` if ignoring it would lose data."""
        while True:
            while len(self._buffer) < len(_END):
                await self._read_more()
            if self._buffer.startswith(_END):
                break
            name, _ = await self.field_head()
            if name == "file":
                raise S3Error("InvalidArgument", "A form can upload only one file.")
            if not name:
                raise _malformed(_BOUNDARY_IN_DATA)
            await self.text_before(delimiter)
        # The form has ended. Another delimiter would show that the apparent end was a part of the
        # data, so that the file may have been cut short.
        while delimiter not in self._buffer:
            if len(self._buffer) > MAX_FIELDS:
                raise _too_long()
            if (more := await anext(self._source, None)) is None:
                return
            self._buffer += more
        raise _malformed(_BOUNDARY_IN_DATA)


class _FileBlocks:
    """The blocks of a form's file. With `needs_data`, an empty file is an error."""

    def __init__(self, reader: _FormReader, delimiter: bytes, *, needs_data: bool) -> None:
        self._needs_data = needs_data
        self._reader = reader
        self._delimiter = delimiter
        self._ended = False

    def __aiter__(self) -> _FileBlocks:
        return self

    async def __anext__(self) -> bytes:
        if self._ended:
            raise StopAsyncIteration
        block, self._ended = await self._reader.block_before(self._delimiter)
        self._needs_data &= not block
        if self._ended:
            if self._needs_data:
                raise S3Error("InvalidArgument", "The form has no file. Choose one, and resend it.")
            await self._reader.skip_rest(self._delimiter)
        return block


def _headers(text: str) -> Message:
    if len(text) > MAX_PART_HEAD:
        raise _malformed(f"its Content-Type or the head of a field exceeds {MAX_PART_HEAD} bytes")
    return HeaderParser().parsestr(text)


def _parameter(headers: Message, name: str, header: str = "content-type") -> str:
    try:
        value = headers.get_param(name, "", header)
        text = value if isinstance(value, str) else collapse_rfc2231_value(value)
        return text.encode().decode()  # some character sets can produce surrogates
    except (TypeError, ValueError) as e:  # for example, contradictory continuations (RFC 2231)
        raise _malformed(f"a {header} header is invalid") from e


def _too_long() -> S3Error:
    return S3Error(
        "MaxPostPreDataLengthExceededError",
        f"The fields besides the field `file` exceed {MAX_FIELDS} bytes.",
    )


def _malformed(cause: str) -> S3Error:
    return S3Error("MalformedPOSTRequest", f"The form cannot be read: {cause}.")

"""The content type of an object that has no stored one, such as a file from a mount."""

import mimetypes
import posixpath

UNKNOWN = "application/octet-stream"
# Python's own table and not the machine's, so that gateways on different machines agree.
_TYPES = mimetypes.MimeTypes().types_map[True]


def guessed_headers(key: bytes) -> dict[str, str]:
    """The headers that describe an object by the extension of its name.

    No S3 client chose this type, so a document must not run scripts in the gateway's origin.
    """
    kind = _TYPES.get(posixpath.splitext(key)[1].decode().lower(), UNKNOWN)
    if kind.endswith(("html", "xml")) or kind.startswith("message/"):
        return {"content-type": kind, "Content-Security-Policy": "sandbox"}
    return {"content-type": kind}

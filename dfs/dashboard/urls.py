"""The links to the pages of a volume, and the form that a file's path has in them."""

from urllib.parse import quote, unquote_to_bytes, urlencode

from dfs.client.paths import split
from dfs.errors import InvalidArgument


def encode_path(path: bytes) -> str:
    """A path as printable text. Forms would corrupt line breaks and bytes that are not UTF-8."""
    return "".join(
        c if c.isprintable() and c != "%" else quote(c, errors="surrogateescape")
        for c in path.decode(errors="surrogateescape")
    )


def decode_path(text: str) -> bytes:
    """The absolute path for a result of `encode_path`. Raises `InvalidArgument`."""
    names = split(unquote_to_bytes(text))
    if any(name in (b".", b"..") or 0 in name for name in names):
        raise InvalidArgument(f"the path {text} must not contain `.`, `..` or a zero byte")
    return b"/" + b"/".join(names)


def volume_url(volume: str, page: str = "", path: bytes = b"", at: str = "") -> str:
    """The link to a page of a volume, optionally for a path and a restore point."""
    address = f"/volumes/{quote(volume, safe='')}/{page}".removesuffix("/")
    return with_query(address, {"path": encode_path(path), "at": at})


def with_query(address: str, parameters: dict[str, object]) -> str:
    """An address with those parameters that are not empty."""
    query = urlencode({key: value for key, value in parameters.items() if value}, safe="/:@")
    return f"{address}?{query}" if query else address

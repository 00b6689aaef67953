"""Writing and reading the XML documents of the S3 protocol."""

import datetime as dt
import re
from collections.abc import Mapping
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from dfs.base.formatting import printable
from dfs.s3.errors import S3Error

MAX_DOCUMENT = 4 << 20  # bytes of a request; enough for 10,000 parts with checksums
MAX_ELEMENTS = 50_000
XML_TYPE = {"Content-Type": "application/xml"}
NOT_IN_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]")
_DECLARATION = '<?xml version="1.0" encoding="UTF-8"?>\n'
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
_SPECIAL = re.compile(r'[&<>"\x00-\x1f\ufffe\uffff]')
_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;"}


class XmlText(str):
    """Finished XML, which a document includes without escaping it."""

    __slots__ = ()


XmlValue = str | bytes | int | dt.datetime | Mapping[str, "XmlChildren"]
XmlChildren = XmlValue | list[XmlValue] | None  # the elements of one name
XmlFields = dict[str, XmlChildren]


def document(root: str, content: Mapping[str, XmlChildren] | str) -> bytes:
    """A response. A mapping gives child elements, a list repeats one, and None omits it."""
    return f'{_DECLARATION}<{root} xmlns="{_NAMESPACE}">{_render(content)}</{root}>'.encode()


def error_document(error: S3Error, request_id: str | None = None) -> bytes:
    """The body of an error response, which has no namespace."""
    fields = {"Code": error.code, "Message": printable(error.message), "RequestId": request_id}
    return (_DECLARATION + _render({"Error": fields})).encode()


def moment(ns: int) -> dt.datetime:
    """A time in whole seconds, as HTTP has them, so that listings and headers agree."""
    return dt.datetime.fromtimestamp(ns // 10**9, dt.UTC)


def escape(text: str) -> str:
    """Text as the content of an element.

    Like Amazon S3, this writes references to control characters, which only XML 1.1 allows.
    Clients avoid them with `encoding-type=url`.
    """
    return _SPECIAL.sub(_reference, text)


def elements(content: Mapping[str, XmlChildren]) -> XmlText:
    """The child elements that `document` would make of a mapping."""
    return XmlText(_render(content))


def _reference(found: re.Match[str]) -> str:
    return _ENTITIES.get(found[0]) or f"&#{ord(found[0])};"


def _render(value: XmlValue) -> str:
    if isinstance(value, str):
        return value if isinstance(value, XmlText) else escape(value)
    if isinstance(value, bytes):
        return _render(value.decode(errors="replace"))
    if isinstance(value, int):
        return str(value).lower()  # a bool too
    if isinstance(value, dt.datetime):
        return f"{value.isoformat()[:19]}.000Z"
    return "".join(
        f"<{name}>{_render(item)}</{name}>"
        for name, items in value.items()
        if items is not None
        for item in (items if isinstance(items, list) else (items,))
    )


def parse(data: bytes, root: str, *children: str) -> Element:
    """Parse a request with this root and these possible children, and drop the namespaces."""
    builder = TreeBuilder()
    parser = expat.ParserCreate(namespace_separator=" ")
    count = 0

    def start(name: str, _attributes: object) -> None:
        nonlocal count
        count += 1
        if count > MAX_ELEMENTS:
            raise S3Error("MalformedXML", f"The document has more than {MAX_ELEMENTS} elements.")
        builder.start(name.rpartition(" ")[2], {})

    def doctype(*_: object) -> None:
        raise S3Error("MalformedXML", "The document must not have a DOCTYPE.")

    parser.buffer_text = True
    parser.StartElementHandler = start
    parser.EndElementHandler = lambda name: builder.end(name.rpartition(" ")[2])
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = doctype
    try:
        parser.Parse(data, True)
    except (expat.ExpatError, LookupError, ValueError) as e:  # the last two: unusable encodings
        raise S3Error("MalformedXML", f"The body is not well-formed XML: {e!s:.200}.") from e
    found = builder.close()
    if found.tag != root:
        raise S3Error("MalformedXML", f"The root element must be {root}.")
    _check_children(found, children)
    return found


def fields_of(element: Element, *names: str) -> dict[str, str]:
    """The text of each child element. Children other than `names` are refused."""
    _check_children(element, names)
    fields = {child.tag: child.text or "" for child in element if not len(child)}
    if len(fields) != len(element):
        raise S3Error("MalformedXML", f"{element.tag} has a repeated or nested element.")
    return fields


def _check_children(element: Element, names: tuple[str, ...]) -> None:
    for child in element:
        if child.tag not in names:
            raise S3Error("NotImplemented", f"{child.tag:.100} in {element.tag} is not supported.")

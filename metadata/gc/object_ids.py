"""How the collector's database identifies chunks and tree nodes."""

from collections.abc import Iterable, Iterator

SHORT = 16  # bytes of a name
NODE, CHUNK = 0, 1  # the kinds of objects, which also select the type of server
_PAGE = 500  # names in one query


def short_pages(names: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield the distinct short forms of names, in portions that fit into a query."""
    short = sorted({name[:SHORT] for name in names})
    for start in range(0, len(short), _PAGE):
        yield short[start : start + _PAGE]

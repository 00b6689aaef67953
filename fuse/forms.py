"""In what form a transport takes what handlers answer with.

Handlers fill attributes by the names that pyfuse3 gave them (`st_ino`, `st_mtime_ns` ...).  Whose
object that is, is for the transport to say: it has to turn it into bytes.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol


class NameOnlyForm(Protocol):
    """An entry of a listing that has no attributes, filled again and again."""

    def fill(self, ino: int, kind: int) -> Any:
        """What is listed of an inode; `kind` is its `S_IFMT >> 12`."""


class ReplyForms(NamedTuple):
    """The forms of one transport."""

    attributes: Callable[[], Any]  # a new object for the attributes of an inode
    add_entry: Callable[[Any, bytes, Any, int], bool]  # (page, name, entry, cookie): False if full
    name_only: Callable[[], NameOnlyForm] | None  # None: listings have attributes always

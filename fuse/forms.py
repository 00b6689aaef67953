"""In what form a transport takes what handlers answer with.

Handlers fill attributes by the names that pyfuse3 gave them (`st_ino`, `st_mtime_ns` ...).  Whose
object that is, is for the transport to say: it has to turn it into bytes.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

# Arguments: page, name, inode, the inode's `S_IFMT >> 12`, cookie. False if the page is full.
AddName = Callable[[Any, bytes, int, int, int], bool]


class ReplyForms(NamedTuple):
    """The forms of one transport."""

    attributes: Callable[[], Any]  # a new object for the attributes of an inode
    add_entry: Callable[[Any, bytes, Any, int], bool]  # (page, name, entry, cookie): False if full
    add_name: AddName | None  # adds an entry without attributes, if the transport can

"""The types and functions with which handlers build replies for a particular transport.

Handlers fill in attributes by pyfuse3's field names, such as `st_ino`. Each transport supplies the
object that it can encode most cheaply.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

# Arguments: page, name, inode, the inode's `S_IFMT >> 12`, cookie. False if the page is full.
AddName = Callable[[Any, bytes, int, int, int], bool]


class SetattrSelection(Protocol):
    """The attributes that a SETATTR changes, from either transport."""

    @property
    def update_mode(self) -> bool:
        """Whether it sets the mode."""

    @property
    def update_uid(self) -> bool:
        """Whether it sets the owner."""

    @property
    def update_gid(self) -> bool:
        """Whether it sets the group."""

    @property
    def update_size(self) -> bool:
        """Whether it sets the size."""

    @property
    def update_atime(self) -> bool:
        """Whether it sets the access time."""

    @property
    def update_mtime(self) -> bool:
        """Whether it sets the modification time."""

    @property
    def update_ctime(self) -> bool:
        """Whether it sets the change time."""


class ReplyForms(NamedTuple):
    """The reply builders of one transport."""

    attributes: Callable[[], Any]  # a new object for the attributes of an inode
    add_entry: Callable[[Any, bytes, Any, int], bool]  # (page, name, entry, cookie): False if full
    add_name: AddName | None  # adds an entry without attributes, if the transport can

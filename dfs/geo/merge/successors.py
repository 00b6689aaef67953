"""Finds the shared files that take the place of an inode of the volume.

An inode stays while one of its *successors* is awaited (`awaited.py`), so that a site always has
one generation of a file. If its directory is deleted and replaced, that directory stays too, under
the conflict name with which it has stepped aside (`editor.py`).
"""

from dfs.client.volumes.site_names import parse_conflict
from dfs.geo.merge.bindings import BindingTable, InodeBinding
from dfs.geo.merge.records import ROOT_ID, FileId
from dfs.geo.merge.state import SharedState


async def successors(state: SharedState, bindings: BindingTable, old: InodeBinding) -> set[FileId]:
    """The other files that have one of the inode's names, or its path if it is deleted."""
    found: set[FileId] = set()
    is_deleted = await state.find(old.file_id) is None
    for ino, name in old.names:
        if parent := await bindings.of_inode(ino):
            directory = await _heir(state, bindings, parent) if is_deleted else parent.file_id
            found.update(await state.files_at((directory, name)) if directory else ())
    return found - {old.file_id}


async def _heir(state: SharedState, bindings: BindingTable, old: InodeBinding) -> FileId | None:
    """A directory itself, or the file that has its path if it is deleted."""
    names = []
    while old.file_id != ROOT_ID and await state.find(old.file_id) is None:
        ino, name = old.names[0]
        if (parent := await bindings.of_inode(ino)) is None:
            return None
        names.append(name)
        old = parent
    heir = old.file_id
    for name in reversed(names):
        files = await state.files_at((heir, name))
        if not files and (conflict := parse_conflict(name)):
            files = await state.files_at((heir, conflict[0]))
        if not files:
            return None
        heir = files[0]
    return heir

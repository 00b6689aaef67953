"""Recognizes that a user has resolved a conflict, whether with `dfs conflicts`, `mv` or `rm`.

A user who removes one version relies on the others. The capture marks those as KEPT, because a user
at another site may be making the opposite choice.
"""

from collections.abc import Iterable

from dfs.geo.merge.records import FileId, Location
from dfs.geo.merge.state import NamedFile, SharedState
from dfs.geo.merge.worklist import Worklist
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.volume.items import DIR


async def chosen_files(
    before: SharedState, after: SharedState, removed: ScratchSorter[Location]
) -> Iterable[FileId]:
    """The files that remain of the conflicts in which local programs have removed these names.

    A directory stands for all files below it.
    """
    scratch = Scratch()
    todo = Worklist[FileId]()
    gone = ScratchSet[bytes](scratch)
    in_conflict = ScratchSorter[tuple[Location, list[NamedFile]]](scratch)
    for location in removed:
        gone.add(scratch.tag(b"".join(location)))
        if named := await before.contenders(location):
            in_conflict.add((location, named))
    for location, named in in_conflict:
        contenders = dict(named)
        # An editor that saves by renaming a new file to the name has resolved nothing.
        if {*await after.files_at(location)} <= {*contenders.values()}:
            for at, file_id in contenders.items():
                # A renamed file is marked already, but the files in a renamed directory are not.
                stays = scratch.tag(b"".join(at)) not in gone
                if stays or (await after.family(file_id)).kind == DIR:
                    todo.add(file_id)
    files = ScratchSet[FileId](scratch)
    visited = ScratchSet[FileId](scratch)
    while todo:
        visited.add(file_id := todo.pop())
        if (await after.family(file_id)).kind == DIR:
            async for child in after.children(file_id):
                if child not in visited:
                    todo.add(child)
        elif await after.find(file_id):
            files.add(file_id)
    return files

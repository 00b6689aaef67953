"""Recognizes that a user has resolved a conflict, whether with `dfs conflicts`, `mv` or `rm`.

A user who removes one version relies on the others. The capture marks those as KEPT, because a user
at another site may be making the opposite choice.
"""

from collections.abc import Set

from dfs.client.geo.merge.records import FileId, Location
from dfs.client.geo.merge.state import SharedState
from dfs.volume.items import DIR


async def chosen_files(
    before: SharedState, after: SharedState, removed: Set[Location]
) -> list[FileId]:
    """The files that remain of the conflicts in which local programs have removed these names.

    A directory stands for all files below it.
    """
    todo: set[FileId] = set()
    for location in sorted(removed):
        contenders = dict(await before.contenders(location))
        # An editor that saves by renaming a new file to the name has resolved nothing.
        if contenders and {*await after.files_at(location)} <= {*contenders.values()}:
            for at, file_id in contenders.items():
                # A renamed file is marked already, but the files in a renamed directory are not.
                if at not in removed or (await after.family(file_id)).kind == DIR:
                    todo.add(file_id)
    files, visited = [], set()
    while todo:
        visited.add(file_id := todo.pop())
        if (await after.family(file_id)).kind == DIR:
            todo |= {child for _, child in await after.entries(file_id)} - visited
        elif await after.find(file_id):
            files.append(file_id)
    return sorted(files)

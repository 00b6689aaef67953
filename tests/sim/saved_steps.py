"""Saving the changes of a simulated mount, applying them, and reading the result."""

from dfs.base.ids import ROOT_INO
from dfs.client.saved.applying import TargetVolume, apply_changes
from dfs.client.saved.changes import take_changes
from dfs.client.session.session import open_session
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import SavedChanges
from tests.sim.hard_scene import mount
from tests.sim.lease_stories import require_consistent
from tests.unit.client.support import read_file


def save(fs, directory):
    """End a mount as `ChangeSaver` does. Return its saved changes, or None if it has none."""
    if (changes := take_changes(fs, "the mount ends")) is None:
        fs.session.give_up("the mount ends")
        return None
    header = SavedHeader(b"", b"", "v", fs.session.volume, b"/mnt", encrypted=False)
    with SavedChanges.creating(directory, header, changes, None) as saved:
        fs.reintegrator.hand_over("the mount ends")
    assert not fs.files.errors.report.count
    return saved


async def apply(world, saved, **options):
    async with open_session(
        world.connect("applier"), saved.header().volume_id, mode="ro"
    ) as reader:
        target = TargetVolume(reader, world.make_chunk_client)
    return await apply_changes(target, saved, **options)


async def files_below(fs, directory=ROOT_INO, path=b""):
    found = {}
    for name, _, attr in await fs.list(directory):
        if attr.is_dir:
            found |= await files_below(fs, attr.ino, path + name + b"/")
        elif not attr.is_symlink:
            found[path + name] = await read_file(fs, attr.ino)
    return found


async def final_state(world):
    """Return the files in their places, and the copies as (original path, content)."""
    async with mount(world, "judge") as fs:
        await require_consistent(fs)
        files = await files_below(fs)
    copies = [path for path in files if path.startswith(b"lost+found/")]
    return files, [(path.split(b"/", 2)[2], files.pop(path)) for path in copies]

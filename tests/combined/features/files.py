"""Whole files and their names, through a mount and through `dfs put`."""

import os
import stat

from tests.combined.actions import Action, Pick
from tests.combined.compare import eventually, expect, read_all
from tests.combined.features.mounts import any_mount, writable_mount
from tests.combined.model import DIRECTORY
from tests.mount.differential import WHITEOUT, handle_of, opened_by_handle, renameat2

# Around the sizes at which dfs stores data differently: in the tree, in the journal, in chunks.
SIZES = (1, 100, 4096, 5000, 20_000, 70_000, 300_000)


def existing_path(model, step):
    return model.mounts[step.mount].volume.tree.files


def any_path(model, step):
    return model.mounts[step.mount].volume.tree.paths()


def volume_for_commands(model, step):
    """The volumes that a command may write to."""
    held = [mount.volume.name for mount in model.mounts.values() if mount.exclusive]
    return [name for name in model.volumes if name not in held]


def write(fd, data, offset=None):
    written = os.write(fd, data) if offset is None else os.pwrite(fd, data, offset)
    expect("bytes written", written, len(data))


class WriteFile(Action):
    weight = 4
    mount = Pick(writable_mount)
    path = Pick(any_path)
    size = Pick(SIZES)

    def perform(self, rig, model):
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        with rig.opened(model.mounts[self.mount], self.path, flags, self.new_file().mode) as fd:
            write(fd, self.data(self.size))

    def update(self, model):
        files = model.mounts[self.mount].volume.tree.files
        files.setdefault(self.path, self.new_file()).data = self.data(self.size)

    def verify(self, rig, model):
        mount = model.mounts[self.mount]
        rig.visibility.wrote(mount, mount.volume.tree.files[self.path])
        rig.visibility.flushed(mount, mount.volume.tree.files[self.path])


class ReadFile(Action):
    weight = 4
    mount = Pick(any_mount)
    path = Pick(existing_path)

    def perform(self, rig, model):
        mount = model.mounts[self.mount]
        with rig.opened(mount, self.path, os.O_RDONLY) as fd:
            expect(f"/{self.path}", read_all(fd), mount.volume.tree.files[self.path].data)
        if self.number % 2:
            handle = handle_of(rig.path(mount, self.path))
            for each in model.mounts_of(mount.volume):
                self._read_by_handle(rig, each, handle)

    def _read_by_handle(self, rig, mount, handle):
        """The handle is valid on every mount, even one whose kernel has never seen the file."""
        file = mount.volume.tree.files[self.path]
        rig.visibility.before_names(mount)
        rig.visibility.before_data(mount, file)

        def compare():
            with opened_by_handle(rig.path(mount), handle) as fd:
                expect(f"/{self.path} by its handle on {mount.name}", read_all(fd), file.data)

        eventually(compare)


def change_name(rig, mount, function, *paths):
    rig.visibility.before_names(mount)
    function(*(rig.path(mount, path) for path in paths))
    rig.visibility.changed_names(mount, mount.volume)


def rename_with_whiteout(old, new):
    """Rename as overlayfs does. The whiteout is then removed, because the model has no devices."""
    renameat2(str(old), str(new), WHITEOUT)
    found = os.lstat(old)
    expect(f"whiteout at {old}", (found.st_mode, found.st_rdev), (stat.S_IFCHR, 0))
    os.unlink(old)


class MakeDirectory(Action):
    mount = Pick(writable_mount)

    def allowed(self, model):
        return DIRECTORY not in model.mounts[self.mount].volume.tree.directories

    def perform(self, rig, model):
        change_name(rig, model.mounts[self.mount], os.mkdir, DIRECTORY)

    def update(self, model):
        model.mounts[self.mount].volume.tree.directories.append(DIRECTORY)


class Unlink(Action):
    mount = Pick(writable_mount)
    path = Pick(existing_path)

    def perform(self, rig, model):
        change_name(rig, model.mounts[self.mount], os.unlink, self.path)

    def update(self, model):
        del model.mounts[self.mount].volume.tree.files[self.path]


class Rename(Action):
    mount = Pick(writable_mount)
    path = Pick(existing_path)
    target = Pick(any_path)

    def allowed(self, model):
        files = model.mounts[self.mount].volume.tree.files
        return files[self.path] is not files.get(self.target)

    def perform(self, rig, model):
        rename = rename_with_whiteout if self.number % 2 else os.rename
        change_name(rig, model.mounts[self.mount], rename, self.path, self.target)

    def update(self, model):
        files = model.mounts[self.mount].volume.tree.files
        files[self.target] = files.pop(self.path)


class Link(Action):
    weight = 0.5
    mount = Pick(writable_mount)
    path = Pick(existing_path)
    target = Pick(any_path)

    def allowed(self, model):
        return self.target not in model.mounts[self.mount].volume.tree.files

    def perform(self, rig, model):
        change_name(rig, model.mounts[self.mount], os.link, self.path, self.target)

    def update(self, model):
        files = model.mounts[self.mount].volume.tree.files
        files[self.target] = files[self.path]


class Put(Action):
    user = None
    volume = Pick(volume_for_commands)
    path = Pick(lambda model, step: model.volumes[step.volume].tree.paths())
    size = Pick(SIZES)

    @property
    def temporary_bytes(self):
        return self.size  # `put` writes the new file before it removes the old one

    def perform(self, rig, model):
        volume, source = model.volumes[self.volume], self.new_file(self.data(self.size))
        arguments = ["-fp", rig.local_file(source), f"{self.volume}:/{self.path}"]
        rig.dfs("put", *arguments, key=volume.settings["key"], user=self.user)
        rig.visibility.changed_names(None, volume)

    def update(self, model):
        volume = model.volumes[self.volume]
        volume.tree.files[self.path] = self.new_file(self.data(self.size))
        volume.touched = True

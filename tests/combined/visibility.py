"""When a client must see another client's changes.

The model has one state, but dfs promises less (`docs/consistency.md`, "What other mounts see").
Actions report here what they change and what they are about to use.  This module then syncs or waits
as a correct program has to, and no more: where dfs promises a change at once, nothing waits.

A `mount` of None stands for a `dfs` command or another site.
"""

import itertools
import os

from tests.combined.compare import eventually, expect, expect_names, read_all

GONE = (FileNotFoundError,)


class Visibility:
    def __init__(self, rig, model):
        self._rig = rig
        self._model = model
        self._unsynced = {}  # (volume, file id) -> the mount that has written and not synced
        self._old_data = set()  # (mount, file id): the mount's kernel may cache older data
        self._old_names = set()  # mounts whose kernel may cache older names
        self._probes = itertools.count()

    def before_names(self, mount):
        """The mount is about to use a path."""
        if mount.name in self._old_names:
            for other in self._model.mounts_of(mount.volume):
                if other.exclusive:
                    self._fsync_path(self._rig.path(other))
            root, tree = self._rig.path(mount), mount.volume.tree
            # A file that was replaced has the same name and mode.  An absent name updates the view.
            os.path.lexists(os.path.join(root, f"absent-{next(self._probes)}"))
            eventually(expect_names, f"mount {mount.name}", root, tree, tolerate=GONE)
            self._old_names.remove(mount.name)

    def changed_names(self, mount, volume):
        self._old_names.update(m.name for m in self._model.mounts_of(volume) if m is not mount)

    def before_data(self, mount, file):
        """The mount is about to open, lock or write a file: what other mounts wrote is synced."""
        if self._unsynced.get((mount.volume.name, file.id)) != mount.name:
            self._sync_file(mount.volume, file)

    def before_reading(self, handle):
        """An open file is about to be read: wait until it shows what other mounts wrote."""
        if handle.snapshot:
            return
        self.before_data(handle.mount, handle.file)
        if (handle.mount.name, handle.file.id) in self._old_data:
            what, fd = f"handle {handle.name}", self._rig.fds[handle.name]

            def compare():
                expect(what, read_all(fd), handle.file.data)
                expect(f"size of {what}", os.fstat(fd).st_size, len(handle.file.data))

            eventually(compare)
            self.refreshed(handle.mount, handle.file)

    def refreshed(self, mount, file):
        """The mount has opened or locked a file, so it must show all synced data at once."""
        self._old_data.discard((mount.name, file.id))

    def wrote(self, mount, file):
        self._unsynced[mount.volume.name, file.id] = mount.name
        self.changed_data(mount, mount.volume, file)

    def changed_data(self, mount, volume, file):
        others = [m for m in self._model.mounts_of(volume) if m is not mount]
        self._old_data.update((other.name, file.id) for other in others)

    def flushed(self, mount, file, handle=None):
        """The mount has closed, unlocked or synced a file, which publishes what was written."""
        others = [h for h in self._handles(mount, file) if h is not handle]
        key = mount.volume.name, file.id
        if not mount.exclusive and not others and self._unsynced.get(key) == mount.name:
            del self._unsynced[key]

    def sync(self, volume):
        """Make all changes to a volume durable, as a program does before it runs a command."""
        for file in [*volume.tree.files.values(), *self._model.unnamed_files(volume)]:
            self._sync_file(volume, file)
        for mount in self._model.mounts_of(volume):
            if mount.writable:
                self._fsync_path(self._rig.path(mount))

    def unmounted(self, mount):
        self._unsynced = {key: by for key, by in self._unsynced.items() if by != mount.name}

    def _handles(self, mount, file):
        return [handle for handle in self._model.handles_of(file) if handle.mount is mount]

    def _sync_file(self, volume, file):
        writer = self._unsynced.pop((volume.name, file.id), None)
        if writer is None:
            return
        mount = self._model.mounts[writer]
        handles = self._handles(mount, file)
        for handle in handles:
            if handle.name in self._rig.mappings:
                self._rig.mappings[handle.name].flush()
            os.fsync(self._rig.fds[handle.name])
        if not handles and (paths := volume.tree.paths_of(file)):
            self.before_names(mount)
            self._fsync_path(self._rig.path(mount, paths[0]))

    @staticmethod
    def _fsync_path(path):
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

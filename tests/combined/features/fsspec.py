"""The fsspec adapter: writing files in place, and reading volumes and their snapshots."""

import contextlib

import fsspec

from dfs.fsspec.pool import pool_thread
from tests.combined.actions import check
from tests.combined.compare import expect
from tests.combined.features.files import Put
from tests.combined.model import File
from tests.combined.rig import QUORUM_TIMEOUT


@contextlib.contextmanager
def filesystem(rig, volume, at=None):
    rig.visibility.sync(volume)
    with rig.key_in_environment(volume) as cluster, contextlib.closing(pool_thread()):
        yield fsspec.filesystem("dfs", cluster=str(cluster), at=at, timeout=QUORUM_TIMEOUT)


class WriteWithFsspec(Put):
    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        with filesystem(rig, volume) as fs, fs.open(f"{self.volume}/{self.path}", "wb") as file:
            file.write(self.data(self.size))

    def update(self, model):
        volume = model.volumes[self.volume]
        new = File(f"file{self.number}", 0o666)  # The steps run with a umask of 0.
        file = volume.tree.files.setdefault(self.path, new)
        file.data, volume.touched = self.data(self.size), True

    def verify(self, rig, model):
        volume = model.volumes[self.volume]
        rig.visibility.changed_names(None, volume)
        rig.visibility.changed_data(None, volume, volume.tree.files[self.path])


@check
def files_of_volume_and_last_snapshot(rig, model, volume):
    for name, state in [(None, volume), *list(volume.snapshots.items())[-1:]]:
        expected = {f"{volume.name}/{path}": file.data for path, file in state.tree.files.items()}
        with filesystem(rig, volume, rig.real_name(name)) as fs:
            expect(f"fsspec's files at {name}", fs.find(volume.name), sorted(expected))
            for path, data in expected.items():
                expect(f"dfs://{path} at {name}", fs.cat_file(path), data)

"""All mounts share a disk cache, which is warmed up, damaged and deleted while they run.

`Rig.mount` passes the option.
"""

import random
import shutil

from tests.combined.actions import Action, Pick
from tests.combined.compare import expect_tree
from tests.combined.features.volumes import any_volume
from tests.combined.model import Mount


class WarmUp(Action):
    weight = 3
    volume = Pick(any_volume)

    def perform(self, rig, model):
        volume = model.volumes[self.volume]
        rig.visibility.sync(volume)
        key = volume.settings["key"]
        rig.dfs("warmup", "--cache-dir", rig.cache_dir, f"{volume.name}:/", key=key)

    def verify(self, rig, model):
        """Only a new mount is sure to have none of the data in memory."""
        mount = Mount(f"m{self.number}", model.volumes[self.volume], ("--read-only",), None)
        rig.mount(mount)
        expect_tree(f"volume {self.volume} through the cache", rig.path(mount), mount.volume.tree)
        rig.dfs("umount", rig.path(mount))


class DamageCache(WarmUp):
    weight = 2

    def perform(self, rig, model):
        super().perform(rig, model)
        rng = random.Random(self.number)
        for path in sorted(rig.cache_dir.rglob("*.blocks")):
            with path.open("r+b") as file:
                file.seek(rng.randint(0, path.stat().st_size))
                file.write(self.data(8))


class DeleteCache(Action):
    weight = 0.5

    def perform(self, rig, model):
        shutil.rmtree(rig.cache_dir, ignore_errors=True)  # a mount may be adding files

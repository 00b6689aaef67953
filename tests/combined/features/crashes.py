"""A mount is killed for good and mounted again.  Everything that was synced is still there."""

import contextlib
import os
import signal

from tests.combined.actions import Action, Pick
from tests.combined.compare import expect_tree
from tests.combined.features.mounts import writable_mount
from tests.support.clusters.localcluster import wait_gone


class CrashMount(Action):
    weight = 0.3
    mount = Pick(writable_mount)

    def perform(self, rig, model):
        mount = model.mounts[self.mount]
        rig.visibility.sync(mount.volume)
        pid = int(rig.pid_file(self.mount).read_text())
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
        for handle in model.handles_on(mount):
            with contextlib.suppress(OSError):  # "not connected"; the descriptor is closed anyway
                rig.close(handle)
        rig.dfs("umount", rig.path(mount))
        rig.mount(mount)

    def update(self, model):
        for handle in model.handles_on(model.mounts[self.mount]):
            model.close(handle)

    def verify(self, rig, model):
        mount = model.mounts[self.mount]
        expect_tree(f"mount {self.mount}", rig.path(mount), mount.volume.tree)

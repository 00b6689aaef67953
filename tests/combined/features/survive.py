"""Programs notice nothing when the mount's process is killed or replaced."""

import os
import signal
import threading

from dfs.mounts.serving import servers_of
from tests.combined.actions import MOUNT_OPTIONS, Action, Pick
from tests.combined.compare import eventually, expect
from tests.combined.features.files import write
from tests.combined.features.handles import expect_handle, handle_of_kind
from tests.support.clusters.localcluster import wait_gone

MOUNT_OPTIONS["--no-survive"] = "crashes"


def surviving_mount(model, step):
    return [name for name, mount in model.mounts.items() if "--no-survive" not in mount.options]


def server_of(rig, mount_name):
    servers = servers_of(int(rig.pid_file(mount_name).read_text()))
    expect(f"processes that serve mount {mount_name}", len(servers), 1)
    return servers[0]


class KillMountProcess(Action):
    weight = 3
    mount = Pick(surviving_mount)
    read_handles = Pick([False, True])  # or the next steps meet the new process first

    def perform(self, rig, model):
        server = eventually(server_of, rig, self.mount)
        os.kill(server, signal.SIGKILL)
        wait_gone(server)

    def verify(self, rig, model):
        if self.read_handles:
            for handle in model.handles_on(model.mounts[self.mount]):
                os.posix_fadvise(rig.fds[handle.name], 0, 0, os.POSIX_FADV_DONTNEED)
                expect_handle(rig, handle)


class AppendDuringKill(Action):
    """The kill hits some request in the middle.  Each record must still be there exactly once."""

    handle = Pick(handle_of_kind("append"))
    RECORDS, SIZE = 40, 100

    def allowed(self, model):
        return "--no-survive" not in model.handles[self.handle].mount.options

    def perform(self, rig, model):
        handle, data = model.handles[self.handle], self.data(self.RECORDS * self.SIZE)
        server = eventually(server_of, rig, handle.mount.name)
        killer = threading.Timer(0.003, os.kill, (server, signal.SIGKILL))
        with rig.writing(handle) as fd:
            killer.start()
            for record in range(self.RECORDS):
                write(fd, data[record * self.SIZE :][: self.SIZE])
                if record % 8 == 0:
                    os.fsync(fd)
        killer.join()
        wait_gone(server)

    def update(self, model):
        model.handles[self.handle].file.data += self.data(self.RECORDS * self.SIZE)


class UpgradeMount(KillMountProcess):
    weight = 0.2

    def perform(self, rig, model):
        mount = model.mounts[self.mount]
        eventually(server_of, rig, self.mount)
        rig.dfs("mount", "--upgrade", mount.volume.name, rig.path(mount))

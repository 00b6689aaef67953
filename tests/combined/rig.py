"""The real system as the actions of one seed use it: commands, mounts and open files."""

import contextlib
import json
import os
import re
import shutil
from unittest import mock

from tests.combined.actions import CHECKS, enabled
from tests.combined.compare import Mismatch, expect_tree
from tests.combined.visibility import Visibility
from tests.support.plugins import forkserver

QUORUM_TIMEOUT = 60  # seconds
CACHE_DIRECTORY = "cache"
S3_USER = "gateway"  # it outlives the seeds of a cluster


class Rig:
    def __init__(self, cluster, far_cluster, directory, model):
        self.cluster = cluster  # a `LocalCluster`
        self.far_cluster = far_cluster  # the second one, if the seed has mirrors or sites
        self.directory = directory  # for mount points and local files; empty at the start
        self.cache_dir = directory / CACHE_DIRECTORY
        self.visibility = Visibility(self, model)
        self.watches = {}  # volume ID -> the tree according to its events
        self.fds = {}  # handle -> descriptor
        self.mappings = {}  # handle -> mmap
        self.real_names = {}  # snapshot in the model -> the name that dfs chose for it
        self.etags = {}  # ETag -> the content that the S3 gateway returned with it
        self.failed_probes = set()  # roots of mounts whose change a forced rollback has refused
        self._model = model

    def run(self, *arguments, key=None, user=None, far=False):
        """Run `dfs ARGUMENTS` with a volume key and a user's file; returns a `CompletedProcess`.

        With `far`, the command goes to the second cluster.
        """
        directory = (self.far_cluster if far else self.cluster).dir
        cluster = self.user_file(user) if user else directory / "cluster.json"
        environment = {"DFS_CLUSTER": str(cluster), "DFS_TIMEOUT": str(QUORUM_TIMEOUT)}
        environment["DFS_BACKUP_TIMER"] = "0"  # The model knows of no other runs.
        if key:
            environment["DFS_KEY_FILE"] = str(self.key_file(key))
        words = [str(argument) for argument in arguments]
        # Key derivation would take half of the commands' CPU time.
        return forkserver.run(words, {**os.environ, **environment}, text=False, cheap_keys=True)

    def dfs(self, *arguments, status=0, **who):
        """Run a command that must end with `status`; returns its standard output."""
        result = self.run(*arguments, **who)
        if result.returncode != status:
            given = "".join(f" ({name} {value})" for name, value in who.items() if value)
            raise Mismatch(
                f"dfs {' '.join(map(str, arguments))}{given}: expected exit status {status},"
                f" got {result.returncode}: {result.stderr.decode(errors='replace').strip()}"
            )
        return result.stdout

    def json(self, *arguments, **who):
        return json.loads(self.dfs(*arguments, "--json", **who))

    def key_file(self, key):
        path = self.directory / f"{key}.key"
        path.write_text(f"the secret of {key}\n")
        return path

    @contextlib.contextmanager
    def key_in_environment(self, volume):
        """Lets the library open a volume in this process; yields the cluster file."""
        key = volume.settings["key"]
        with mock.patch.dict(os.environ, {"DFS_KEY_FILE": str(self.key_file(key))} if key else {}):
            yield self.cluster.dir / "cluster.json"

    def user_file(self, user):
        return self.directory / f"{user}.dfs"

    def local_file(self, file):
        """A local copy of a file of the model."""
        path = self.directory / "upload"
        path.write_bytes(file.data)
        path.chmod(file.mode)
        return path

    def pid_file(self, mount_name):
        return self.directory / f"{mount_name}.pid"

    def path(self, mount, path=""):
        return self.directory / mount.name / path

    def real_name(self, snapshot):
        return self.real_names.get(snapshot, snapshot)

    def mount(self, mount):
        self.path(mount).mkdir(exist_ok=True)
        arguments = [*mount.options, "--pid-file", self.pid_file(mount.name), mount.volume.name]
        arguments.append("--snapshots")
        if "disk_cache" in self._model.features:
            arguments += ["--cache-dir", self.cache_dir]
        key = mount.volume.settings["key"]
        self.dfs("mount", *arguments, self.path(mount), key=key, user=mount.user)

    def unmount(self, mount):
        for handle in self._model.handles_on(mount):
            self.close(handle)
        result = self.run("umount", self.path(mount))
        # The probe after a forced rollback changes only `/`, and the mount may have lost that.
        only_root = re.search(rb"changes were lost in /(, /)*:", result.stderr)
        if result.returncode and not (only_root and self.path(mount) in self.failed_probes):
            raise Mismatch(f"dfs umount {mount.name}: {result.stderr.decode(errors='replace')}")
        self.failed_probes.discard(self.path(mount))
        self.visibility.unmounted(mount)

    def open(self, mount, path, flags, mode=0):
        """Open a path of a mount; returns the descriptor."""
        self.visibility.before_names(mount)
        file = mount.volume.tree.files.get(path)
        if file:
            self.visibility.before_data(mount, file)
        fd = os.open(self.path(mount, path), flags, mode)
        if file:
            self.visibility.refreshed(mount, file)
        elif flags & os.O_CREAT:
            self.visibility.changed_names(mount, mount.volume)
        return fd

    @contextlib.contextmanager
    def opened(self, mount, path, flags, mode=0):
        fd = self.open(mount, path, flags, mode)
        try:
            yield fd
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def writing(self, handle):
        """The block changes an open file's data; yields the descriptor."""
        self.visibility.before_data(handle.mount, handle.file)
        yield self.fds[handle.name]
        self.visibility.wrote(handle.mount, handle.file)

    def close(self, handle):
        if handle.name in self.mappings:
            self.mappings.pop(handle.name).close()
        os.close(self.fds.pop(handle.name))
        if handle.file and not handle.snapshot:
            self.visibility.flushed(handle.mount, handle.file, handle)

    def expect_download(self, volume, tree, snapshot=None):
        """`dfs get -r` of a volume, or of one of its snapshots, gives this tree."""
        target = self.directory / "download"
        at = ["--at", self.real_name(snapshot)] if snapshot else []
        self.dfs("get", "-r", *at, f"{volume.name}:/", target, key=volume.settings["key"])
        what = f"volume {volume.name}" + (f" at {snapshot}" if snapshot else "")
        expect_tree(what, target, tree, links=False)
        shutil.rmtree(target)

    def audit(self, volume_name):
        """Run the checks of all features on a volume."""
        volume = self._model.volumes[volume_name]
        self.visibility.sync(volume)
        for check in enabled(CHECKS, self._model):
            check(self, self._model, volume)

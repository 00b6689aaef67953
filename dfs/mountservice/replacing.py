"""A helper program that replaces a dead mount in another mount namespace.

    python -m dfs.mountservice.replacing PID DEVICE TARGET [RECORD [FENCED...]]

A container keeps its dead mount even after the machine has a new one at TARGET. For each mount of
DEVICE, the dead file system, in the namespace of process PID, this program copies the same
directory of the new mount with the same restrictions.  It attaches to the copy whatever was mounted
inside the dead mount (`dfs.mountservice.nesting`, which also writes RECORD), and then exchanges the
two in one step.  If a part cannot be restored, that mount stays dead, because errors are better
than writes to the wrong volume.  A nested mount of one of the FENCED devices is never replaced.

This is a separate process because only a single-threaded process may change its mount namespace.
"""

import contextlib
import errno
import os
import re
import sys
from collections.abc import Container
from pathlib import Path

from dfs.mountservice import mountcalls, nesting
from dfs.mountservice.mountcalls import CACHED, PRIVATE, SAME_MOUNT, SLAVE, find
from dfs.mountservice.nesting import NestedMount, covered, relative, root_of
from dfs.system.vfs.mountinfo import KIND, MountEntry, mounts


class MountReplacer:
    """Replaces the mounts of one dead file system in one namespace."""

    def __init__(
        self,
        pid: int,
        device: str,
        target: str,
        record: nesting.NestedMounts,
        fenced: Container[str] = (),
    ) -> None:
        """Read the mount tables; raises `OSError` if the process has ended."""
        self._fenced = fenced
        self._device = device
        self._target = target
        self._table = mounts(pid)
        self._our_table = mounts()
        self._name = str(Path(f"/proc/{pid}/ns/mnt").readlink())
        self._record = nesting.updated(
            record, {self._name: self._table}, self._our_table, lambda _: False
        )
        # The container's /proc, if it has one, does not show this process.
        self._fdinfo = os.open("/proc/self/fdinfo", os.O_PATH)
        self._ours = os.open("/proc/self/ns/mnt", os.O_RDONLY)
        self._theirs = os.open(f"/proc/{pid}/ns/mnt", os.O_RDONLY)

    def run(self) -> list[str]:
        """Replace every mount that can be replaced; returns why the others stay dead."""
        dead = [m for m in self._table if m.device == self._device and not covered(m, self._table)]
        carried = {one.mount.number for outer in dead for one in self._nested(outer)}
        problems = []
        for outer in dead:
            if outer.number not in carried:
                try:
                    self._replace(outer)
                except OSError as e:
                    problems.append(f"{outer.point}: {e.filename}: {e.strerror}")
        return problems

    def _nested(self, outer: MountEntry) -> list[NestedMount]:
        return self._record.get(nesting.key(self._name, outer), [])

    def _replace(self, outer: MountEntry) -> None:
        mountcalls.enter(self._theirs)
        old = self._open(outer, outer.point)
        nested = self._nested(outer)
        if nested:  # a mount that propagates from the host would hide the nested ones
            mountcalls.configure(old, PRIVATE)
        new = self._copy(outer, self._target, root_of(outer))
        parts = [(one.mount.point, self._restored(one, outer, old)) for one in nested]
        if parts:
            # The kernel attaches mounts only within a namespace, so use one that no program sees.
            mountcalls.enter(self._ours)
            mountcalls.isolate()
            mountcalls.attach(new, find(self._target))
            for point, part in parts:
                mountcalls.attach(part, find(relative(point, outer.point) or "/", new))
            new = mountcalls.copy(new, recursive=True)
        mountcalls.enter(self._theirs)
        mountcalls.exchange(old, outer.point, new)

    def _restored(self, nested: NestedMount, outer: MountEntry, old: int) -> int:
        """A copy of a nested mount."""
        mount = nested.mount
        if mount.device == self._device:
            return self._copy(mount, self._target, root_of(mount))
        # Another dfs volume may have died too, and then only its origin has the new mount.
        if mount.kind == KIND:
            with contextlib.suppress(OSError):  # the container's own mount is tried next
                return self._from_origin(nested)
        try:
            mountcalls.enter(self._theirs)
            # An uncached lookup in the dead mount would make the kernel unmount the nested one.
            place = self._open(mount, relative(mount.point, outer.point) or "/", old, CACHED)
            copy = mountcalls.copy(place)
        except OSError:
            return self._from_origin(nested)
        mountcalls.configure(copy, SLAVE)
        return copy

    def _from_origin(self, nested: NestedMount) -> int:
        """A new copy of the files of a nested mount, from the service's namespace."""
        mount, origin = nested
        for now in self._our_table:
            if mount.device in self._fenced and now.device != mount.device:
                continue
            if origin is not None and _same_files(now, origin):
                mountcalls.enter(self._ours)
                self._open(now, now.point)
                return self._copy(mount, now.point, relative(root_of(mount), now.root) or "/")
        raise OSError(errno.ENOENT, "this nested mount cannot be restored", mount.point)

    def _copy(self, like: MountEntry, source: str, path: str) -> int:
        """A copy of `path` in our mount at `source`, with the restrictions of `like`."""
        if "idmapped" in like.options.split(","):
            raise OSError(errno.EOPNOTSUPP, "its id mapping cannot be restored", like.point)
        mountcalls.enter(self._ours)
        copy = mountcalls.copy(find(path, find(source), SAME_MOUNT))
        # As a peer of our mount, it would pass the container's nested mounts on to the host.
        mountcalls.configure(copy, PRIVATE, like.options)
        return copy

    def _open(
        self, mount: MountEntry, path: str, below: int | None = None, resolve: int = 0
    ) -> int:
        """A descriptor of the root of a mount; raises `OSError` if the path leads to another."""
        place = find(path, below, resolve)
        info = os.read(os.open(str(place), os.O_RDONLY, dir_fd=self._fdinfo), 4096)
        if not re.search(rb"^mnt_id:\s*%d$" % mount.number, info, re.MULTILINE):
            raise OSError(errno.ESTALE, "another mount is there now", mount.point)
        return place


def _same_files(now: MountEntry, origin: MountEntry) -> bool:
    """Whether a mount shows what `origin` showed; a dfs mount may have been made again since."""
    same = all(getattr(now, f) == getattr(origin, f) for f in ("point", "kind", "source", "root"))
    return same and (now.kind == KIND or now.device == origin.device)


def main(pid: str, device: str, target: str, record: str | None = None, *fenced: str) -> str | None:
    """Run the program; returns an error message, or None on success."""
    try:
        known = nesting.read(Path(record)) if record else {}
        return "; ".join(MountReplacer(int(pid), device, target, known, fenced).run()) or None
    except OSError as e:
        return f"{e.filename}: {e.strerror}"


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

"""`DfsFileSystem`, which fsspec loads for the protocol `dfs` through an entry point.

The class is synchronous, because fsspec's asynchronous base class needs asyncio. An instance holds
only its options, so it can be pickled and survives a fork. `dfs.fsspec.pool` has the sessions.

fsspec's base class treats most errors as a missing file. The methods here do not: a cluster that is
down must not look like an empty data set.

The code uses these terms:

- `inside` is the absolute path within a volume.
- A *loan* is an open volume that is borrowed from the pool, and must be released.
- A *staged* file has a temporary name until its fsspec transaction commits.
- *Gates* are the permissions of source directories that keep users out. A copy must keep the same
  users out (`TreeGates`).
- `entered` has the paths that a recursive copy enters even if they are symbolic links. It is None
  if the copy is not recursive.
"""

import contextlib
import errno
import logging
import os
import posixpath
import secrets
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal, Required, TypedDict, overload

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.config import apply_config
from fsspec.core import has_magic
from fsspec.implementations.local import make_path_posix
from fsspec.utils import isfilelike, other_paths, stringify_path, tokenize

from dfs.base.buffers import byte_view
from dfs.client.diagnosis import reached
from dfs.client.history.restore_points import When
from dfs.client.history.restored_permissions import Gates
from dfs.client.opening import TIMEOUT, list_volumes
from dfs.client.oserrors import as_os_error
from dfs.client.paths import resolve_parent
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.transfer.preserve import local_permissions
from dfs.client.transfer.single_files import StreamedContent, prepare_locally
from dfs.client.transfer.tree import source_changed
from dfs.client.volume import File, Volume
from dfs.errors import Forbidden, FsError, VolumeNotFound
from dfs.fsspec.copies import TEMPORARY, StagedCopy, copy_entry, copy_within
from dfs.fsspec.downloads import RelayedProgress, download_file, is_replaceable
from dfs.fsspec.file import DfsFile
from dfs.fsspec.permissions import (
    TreeGates,
    create_directory,
    permissions_of,
    prepare_file,
    publish_file,
)
from dfs.fsspec.pool import VolumeChoice, VolumeLoan, pool_thread
from dfs.system.contexts import ClusterChoice, find_cluster
from dfs.system.scheduling.trio_thread import RelayedCalls
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

OnePath = str | os.PathLike[str]
Paths = OnePath | Sequence[OnePath]

MISSING = (FileNotFoundError, NotADirectoryError)
FSSPEC_OPTIONS = {
    "use_listings_cache",
    "listings_expiry_time",
    "max_paths",
    "asynchronous",
    "auto_mkdir",
}
ATTEMPTS = 10  # to open a path whose file other clients keep replacing


class _LinkInfo(TypedDict, total=False):
    islink: bool
    destination: str


class Info(_LinkInfo, total=False):
    """The description of a path. The list of volumes has only `name`, `type` and `size`."""

    name: Required[str]
    type: Required[str]
    size: Required[int]
    mode: int
    uid: int
    gid: int
    ino: int
    nlink: int
    mtime: float
    created: float
    version: int


class _SelectsCluster(type(AbstractFileSystem)):  # type: ignore[misc]  # a computed base class
    """Finds the cluster file before fsspec records the arguments for its cache and for pickle.

    An instance then means the same cluster in every working directory and worker process.
    """

    def __call__(cls, cluster: ClusterChoice = None, **options: object) -> Any:
        file = find_cluster(cluster or apply_config(cls, {}).get("cluster"))
        return super().__call__(cluster=str(file.absolute()), **options)


class DfsFileSystem(AbstractFileSystem, metaclass=_SelectsCluster):  # type: ignore[misc]  # fsspec is untyped
    """The volumes of one cluster. The first component of a path is the name of a volume."""

    protocol = "dfs"

    def __init__(
        self,
        cluster: ClusterChoice = None,
        *,
        at: When | None = None,
        timeout: float = TIMEOUT,
        require_encryption: bool = False,
        **options: object,
    ) -> None:
        """The arguments are those of `dfs.open_volume`. Nothing connects until the first call."""
        if unknown := options.keys() - FSSPEC_OPTIONS:  # a misspelled `at` would read live data
            raise TypeError(
                f"unknown dfs option {min(unknown)!r}: the options are cluster, at, timeout and"
                " require_encryption"
            )
        super().__init__(**options)
        self._choice = VolumeChoice(str(cluster), "", "ro", at, float(timeout), require_encryption)

    @overload
    @classmethod
    def _strip_protocol(cls, path: OnePath) -> str: ...
    @overload
    @classmethod
    def _strip_protocol(cls, path: list[OnePath]) -> list[str]: ...
    @classmethod
    def _strip_protocol(cls, path: OnePath | list[OnePath]) -> str | list[str]:
        stripped: str | list[str] = super()._strip_protocol(path)
        return stripped if isinstance(stripped, list) else stripped.lstrip("/")

    def _split(self, path: str) -> tuple[str, str]:
        """Return the name of the volume, and the path in it."""
        volume, _, inside = self._strip_protocol(path).partition("/")
        return volume, f"/{inside}"

    @contextlib.contextmanager
    def _errors(self, *paths: str) -> Iterator[None]:
        """Raise errors about files, volumes and grants as `OSError`s that name the URLs."""
        try:
            yield
        except (FsError, VolumeNotFound, Forbidden) as e:
            urls = [f"dfs://{self._strip_protocol(path)}" for path in paths]
            error, standard = as_os_error(e, *urls), os.strerror(e.errno)
            # A message that is only a bytes name and the standard text adds nothing to the URLs.
            plain = str(e).startswith(("b'", 'b"')) and str(e).endswith(standard)
            error.args = (f"{' -> '.join(urls)}: {standard if plain else e}",)
            raise error from e.__cause__

    def _choose(self, volume: str, *, write: bool) -> VolumeChoice:
        if not volume:
            raise FsError("the path names no volume: use dfs://VOLUME/PATH", errno.EINVAL)
        if write and self._choice.at is not None:
            raise FsError("an earlier state is read-only: omit the option `at`", errno.EROFS)
        return self._choice._replace(volume=volume, mode="rw" if write else "ro")

    def _call[T](
        self,
        fn: Callable[..., Awaitable[T]],
        *paths: str,
        write: bool = False,
        relayed: RelayedCalls | None = None,
    ) -> T:
        """Return `fn(volume, *paths in the volume)`, from the background thread."""
        thread = pool_thread()
        volumes, inside = zip(*map(self._split, paths), strict=True)

        async def call() -> T:
            if len(set(volumes)) > 1:
                raise fs_error(errno.EXDEV)
            loan = await thread.value.borrow(self._choose(volumes[0], write=write))
            try:
                return await fn(loan.volume, *inside)
            finally:
                loan.release()

        with self._errors(*paths):
            return thread.run(call) if relayed is None else thread.run_relaying(call, relayed)

    # ------------------------------------------------------------------ attributes and listings

    def info(self, path: str, **_: object) -> Info:
        """Describe a path. A symbolic link is followed."""
        name = self._strip_protocol(path)

        async def describe(volume: Volume, inside: str) -> Info:
            attr = await volume.stat(inside, follow=False)
            return await _describe(volume, name, inside, attr)

        return self._call(describe, path) if name else _directory("")

    @overload
    def ls(self, path: str, detail: Literal[True] = True, **_: object) -> list[Info]: ...
    @overload
    def ls(self, path: str, detail: Literal[False], **_: object) -> list[str]: ...
    @overload
    def ls(self, path: str, detail: bool, **_: object) -> list[Info] | list[str]: ...
    def ls(self, path: str, detail: bool = True, **_: object) -> list[Info] | list[str]:
        """List a directory, sorted by name. The empty path lists the volumes."""
        name = self._strip_protocol(path)

        async def entries(volume: Volume, inside: str) -> list[Info]:
            own = await _describe(volume, name, inside, await volume.stat(inside, follow=False))
            if own["type"] != "directory":
                return [own]
            found = []
            async with contextlib.aclosing(volume.scandir(inside)) as listing:
                async for entry in listing:
                    info = await _describe(volume, f"{name}/{entry.name}", entry.path, entry.attr)
                    if info["islink"] and info["type"] == "directory":
                        info["type"] = "link"  # a recursive removal must not descend into it
                    found.append(info)
            return found

        found = self._call(entries, path) if name else pool_thread().run(self._volumes)
        found.sort(key=lambda info: info["name"])
        return found if detail else [info["name"] for info in found]

    async def _volumes(self) -> list[Info]:
        async with reached(Path(self._choice.cluster)) as cluster:
            volumes = await list_volumes(cluster, timeout=self._choice.timeout)
        return [_directory(volume.name) for volume in volumes]

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: str | Callable[[OSError], None] | None = None,
        **options: object,
    ) -> Iterator[tuple[str, Iterable[str], Iterable[str]]]:
        """Walk a tree. By default, a directory is skipped only if it does not exist."""
        yield from super().walk(
            path, maxdepth, topdown, on_error or _raise_unless_missing, **options
        )

    def expand_path(
        self, path: Paths, recursive: bool = False, maxdepth: int | None = None, **options: object
    ) -> list[str]:
        """Expand patterns and directories. A path that exists is never taken as a pattern."""
        found: set[str] = set()
        for given in [path] if isinstance(path, str | os.PathLike) else path:
            if self._only_looks_like_pattern(name := self._strip_protocol(given)):
                found.add(name)
                found.update(self.find(name, maxdepth, withdirs=True) if recursive else ())
            else:
                with contextlib.suppress(FileNotFoundError):  # an error only if nothing matches
                    found.update(super().expand_path([name], recursive, maxdepth, **options))
        if not found:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return sorted(found)

    def _only_looks_like_pattern(self, path: Paths) -> bool:
        return (
            isinstance(path, str)
            and has_magic(path)
            and not has_magic(self._split(path)[0])
            and self.exists(path)
        )

    def _type_of(self, path: str) -> str | None:
        try:
            return self.info(path)["type"]
        except MISSING:
            return None

    def exists(self, path: str, **_: object) -> bool:
        """Whether the path exists."""
        return self._type_of(path) is not None

    def isdir(self, path: str) -> bool:
        """Whether the path is a directory."""
        return self._type_of(path) == "directory"

    def isfile(self, path: str) -> bool:
        """Whether the path is a regular file."""
        return self._type_of(path) == "file"

    def created(self, path: str) -> datetime:
        """Return the creation time."""
        return datetime.fromtimestamp(self.info(path)["created"], UTC)

    def modified(self, path: str) -> datetime:
        """Return the modification time."""
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def ukey(self, path: str) -> str:
        """Return a key that changes whenever the content of the file changes."""
        info = self.info(path)  # `version` alone repeats after a rollback
        return str(tokenize([info[key] for key in ("name", "ino", "version", "size", "mtime")]))

    def chmod(self, path: str, mode: int) -> None:
        """Set the permission bits."""
        self._call(lambda volume, inside: volume.chmod(inside, mode), path, write=True)

    def touch(self, path: str, truncate: bool = True, **options: object) -> None:
        """Create an empty file. With `truncate=False`, an existing file only gets new times."""
        if truncate or not self.exists(path):
            self.open(path, "wb" if truncate else "ab", **options).close()
        else:
            self._call(Volume.utime, path, write=True)

    # ------------------------------------------------------------------ names

    def mkdir(self, path: str, create_parents: bool = True, **_: object) -> None:
        """Create a directory. Volumes are created with `dfs volume create`."""

        async def make(volume: Volume, inside: str) -> None:
            if inside == "/":
                raise fs_error(errno.EEXIST)
            if create_parents:
                await _make_parents(volume, inside)
            await volume.mkdir(inside)

        self._call(make, path, write=True)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Create a directory and its parents."""
        try:
            self.mkdir(path)
        except FileExistsError:
            if not (exist_ok and self.isdir(path)):
                raise

    def rmdir(self, path: str) -> None:
        """Remove an empty directory."""

        async def remove(volume: Volume, inside: str) -> None:
            await volume.fs.rmdir(*await resolve_parent(volume.fs, os.fsencode(inside)))

        self._call(remove, path, write=True)

    def rm_file(self, path: str) -> None:
        """Remove a file, a symbolic link or an empty directory."""
        self._call(Volume.remove, path, write=True)

    def rm(self, path: Paths, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Remove paths or patterns. A path that exists is never taken as a pattern."""

        async def remove(volume: Volume, inside: str) -> None:
            if recursive and maxdepth is not None:
                await _remove_levels(volume, inside, maxdepth)
            else:
                await volume.remove(inside, recursive=recursive)

        paths: set[str] = set()
        for given in self._strip_protocol(
            [path] if isinstance(path, str | os.PathLike) else list(path)
        ):
            is_pattern = has_magic(given) and not self.exists(given)
            paths.update(self.expand_path(given, maxdepth=maxdepth) if is_pattern else [given])
        for each in paths:
            if self._split(each)[1] == "/":
                with self._errors(each):
                    raise FsError("use `dfs volume delete` to remove a volume", errno.EPERM)
        for each in sorted(paths, reverse=True):  # children before their parents
            self._call(remove, each, write=True)

    def replace(self, source: str, target: str) -> None:
        """Rename atomically within a volume, like `os.replace`, and create missing parents."""

        async def rename(volume: Volume, old: str, new: str) -> None:
            await volume.stat(old, follow=False)
            await _make_parents(volume, new)
            await volume.rename(old, new)

        self._call(rename, source, target, write=True)

    def _publish(self, staged: str, path: str) -> None:
        """Give the file of a transaction its final name."""
        self._call(publish_file, staged, path, write=True)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **_: object,
    ) -> None:
        """Move files or directories like mv(1).

        Each move is an atomic rename, unless it leaves its volume or its directory quotas.
        """
        if maxdepth is not None:
            raise ValueError("mv moves whole directories: use copy and rm with maxdepth")
        if isinstance(path2, list):
            moves = list(zip(path1, path2, strict=True))
        else:
            several = isinstance(path1, list) or (has_magic(str(path1)) and not self.exists(path1))
            sources = self.expand_path(path1) if several else [self._strip_protocol(path1)]
            target = self._strip_protocol(path2)
            if sources == [target]:
                return
            into = several or str(path2).endswith("/") or self.isdir(target)
            moves = [(s, f"{target}/{posixpath.basename(s)}" if into else target) for s in sources]
        if len({target for _source, target in moves}) < len(moves):
            raise ValueError(f"several sources would get the same name in {path2}: move them apart")
        for source, target in moves:
            try:
                self.replace(source, target)
            except OSError as e:
                if e.errno != errno.EXDEV:
                    raise
            else:
                continue
            self._move_by_copying(source, target)

    def _move_by_copying(self, source: str, target: str) -> None:
        """Remove only what was copied, so that files written meanwhile stay in the source."""
        with self._errors(source, target):
            if self._split(source)[1] == "/":
                raise FsError("a volume cannot be moved: move its entries", errno.EPERM)
        if self.isdir(source) and self.isdir(target):
            if self.ls(target):
                with self._errors(source, target):
                    raise fs_error(errno.ENOTEMPTY)
            if (
                self._split(target)[1] != "/"
            ):  # As in a rename, the moved directory takes its place.
                self.rmdir(target)
        for copied in list(self._copy_tree(self.info(source), target)):
            if copied["type"] == "file" and not copied["islink"]:
                self._require_unchanged(copied)
            self.rm_file(copied["name"])

    def _require_unchanged(self, before: Info) -> None:
        now = self.info(before["name"])
        if any(now[key] != before[key] for key in ("ino", "version", "size")):
            with self._errors(before["name"]):
                raise source_changed()

    def _copy_tree(self, source: Info, target: str) -> Iterator[Info]:
        """Copy a tree, and yield what was copied, children before parents."""
        is_dir = source["type"] == "directory" and not source["islink"]
        self._copy_entry(source["name"], target, follow=False, is_dir=is_dir, preserve=True)
        for entry in self.ls(source["name"]) if is_dir else ():
            yield from self._copy_tree(entry, f"{target}/{posixpath.basename(entry['name'])}")
        yield source

    def copy(
        self,
        path1: Paths,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: object,
    ) -> None:
        """Copy files, trees or the matches of a pattern."""
        targets = path2 if isinstance(path2, list) else [path2]
        for volume in {self._split(target)[0] for target in targets}:
            self.info(volume)  # a recursive copy would ignore this error as a vanished source
        # fsspec passes these options on to each call of `cp_file`.
        options["entered"] = self._operands(path1, path2) if recursive else None
        options["gates"] = self._gates_for(path1)
        if self._only_looks_like_pattern(path1) and not isinstance(path2, list):
            path1, path2 = self._pair_up(str(path1), str(path2), self.isdir, recursive, maxdepth)
        super().copy(path1, path2, recursive, maxdepth, on_error, **options)

    def get(
        self,
        rpath: Paths,
        lpath: Paths,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: object,
    ) -> None:
        """Download files, trees or the matches of a pattern."""
        if isinstance(lpath, os.PathLike):  # fsspec would take it for a list
            rpath = stringify_path(rpath)
            lpath = os.fspath(lpath)
        options["entered"] = self._operands(rpath, lpath) if recursive else None
        options["gates"] = self._gates_for(rpath)
        if self._only_looks_like_pattern(rpath) and not isinstance(lpath, list):
            local = make_path_posix(lpath)
            rpath, lpath = self._pair_up(str(rpath), local, os.path.isdir, recursive, maxdepth)
        super().get(rpath, lpath, recursive, callback, maxdepth, **options)

    def put(self, lpath: Paths, rpath: Paths, *args: object, **options: object) -> None:
        """Upload files, trees or the matches of a pattern."""
        source = make_path_posix(lpath) if isinstance(lpath, str) else None
        super().put(lpath, rpath, *args, **options, gates=TreeGates(source, local_permissions))

    def _gates_for(self, source: Paths) -> TreeGates:
        is_pattern = isinstance(source, str) and not self._only_looks_like_pattern(source)
        pattern = self._strip_protocol(str(source)) if is_pattern else None
        return TreeGates(pattern, partial(self._call, permissions_of))

    def _pair_up(
        self,
        source: str,
        target: str,
        isdir: Callable[[str], bool],
        recursive: bool,
        maxdepth: int | None,
    ) -> tuple[list[str], list[str]]:
        """List the sources and targets of a copy, which fsspec would place as for a pattern."""
        if not recursive and self.isdir(source):
            return [], []
        sources = self.expand_path(source, recursive, maxdepth)
        into = (target.endswith("/") or isdir(target)) and not source.endswith("/")
        return sources, other_paths(sources, target, exists=into)

    def _operands(self, sources: Paths, targets: Paths) -> set[str]:
        """Return the paths that a recursive copy enters even if they are symbolic links."""
        if isinstance(sources, list) and isinstance(targets, list):
            return {self._parent(source) for source in sources}
        return set(self.expand_path(sources))

    def cp_file(
        self,
        path1: str,
        path2: str,
        entered: Container[str] | None = None,
        gates: TreeGates | None = None,
        **_: object,
    ) -> None:
        """Copy a file with its attributes. Within a volume, no data is transferred."""
        gates = gates or TreeGates()
        target = self._strip_protocol(path2)
        original = self.info(path1)
        follow = not _stays_link(original, entered)
        is_dir = follow and original["type"] == "directory"
        staged = self._temporary(path2) if self._intrans and not is_dir else None
        around = gates.limits(original["name"], target, is_dir=is_dir)
        if is_dir and original["name"] and self.isdir(target):
            both = self._call(permissions_of, path1), self._call(permissions_of, target)
            gates.enter(target, *both, around)
            return
        self._copy_entry(path1, staged or path2, follow=follow, is_dir=is_dir, gates=around)
        if staged:
            self.transaction.files.append(StagedCopy(self, staged, path2))

    def _copy_entry(
        self,
        source: str,
        target: str,
        *,
        follow: bool,
        is_dir: bool,
        preserve: bool = False,
        gates: Gates = (),
    ) -> None:
        # `one` and `other` are the names of the volumes, and `old` and `new` the paths in them.
        thread, (one, old), (other, new) = pool_thread(), self._split(source), self._split(target)

        async def copy() -> None:
            with contextlib.ExitStack() as loans:
                to = await thread.value.borrow(self._choose(other, write=True))
                loans.callback(to.release)
                await _make_parents(to.volume, new)
                if one == other and not is_dir:
                    await copy_within(
                        to.volume, old, new, follow=follow, preserve=preserve, gates=gates
                    )
                    return
                origin = await thread.value.borrow(self._choose(one, write=False))
                loans.callback(origin.release)
                await copy_entry(
                    origin.volume,
                    old,
                    to.volume,
                    new,
                    follow=follow,
                    preserve=preserve,
                    gates=gates,
                )

        try:
            with self._errors(source, target):
                if new == "/":
                    raise fs_error(errno.EEXIST)
                thread.run(copy)
        except FileExistsError:
            if not (is_dir and self.isdir(target)):
                raise

    def get_file(
        self,
        rpath: str,
        lpath: Any = None,
        callback: Callback = DEFAULT_CALLBACK,
        outfile: BinaryIO | None = None,
        *,
        entered: Container[str] | None = None,
        gates: TreeGates | None = None,
        **options: object,
    ) -> None:
        """Download a file. A new one is readable by no more users than the original."""
        gates = gates or TreeGates()
        if outfile is None and not isfilelike(lpath):
            original = self.info(rpath)
            local = Path(lpath)
            local.parent.mkdir(parents=True, exist_ok=True)
            if _stays_link(original, entered):
                log.warning(
                    "dfs://%s is a symbolic link and was skipped: `dfs get -r` copies links", rpath
                )
                return
            is_dir = original["type"] == "directory"
            source = self._call(permissions_of, rpath) if original["name"] else None
            present = local_permissions(local) if is_dir and pathcheck.is_dir(local) else None
            content = gates.content(original["name"], str(local), source, present, is_dir=is_dir)
            if original["type"] == "file" and is_replaceable(local):
                progress = RelayedProgress(callback)
                download = partial(download_file, target=local, content=content, callback=progress)
                self._call(download, rpath, relayed=progress.calls)
                return
            prepare_locally(local, content)
        super().get_file(rpath, lpath, callback, outfile, **options)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        *args: object,
        gates: TreeGates | None = None,
        **options: object,
    ) -> None:
        """Upload a file. A new one is readable by no more users than the original."""
        gates = gates or TreeGates()
        target = self._strip_protocol(rpath)
        is_dir = pathcheck.is_dir(Path(lpath))
        present = self._call(permissions_of, rpath) if is_dir and self.exists(rpath) else None
        source = local_permissions(lpath)
        content = gates.content(os.fspath(lpath), target, source, present, is_dir=is_dir)

        async def make(volume: Volume, inside: str) -> None:
            await _make_parents(volume, inside)
            await create_directory(volume, inside, content)

        if is_dir and present is None:
            try:
                self._call(make, rpath, write=True)
            except FileExistsError:  # Another upload has just created it.
                gates.enter(target, source, self._call(permissions_of, rpath), content.gates)
            else:
                return
        super().put_file(lpath, rpath, *args, **options, content=content)

    def _temporary(self, path: str) -> str:
        return f"{self._parent(path)}/{TEMPORARY}{secrets.token_hex(8)}"

    # ------------------------------------------------------------------ contents

    def _open(
        self,
        path: str,
        mode: str = "rb",
        autocommit: bool = True,
        content: StreamedContent | None = None,
        **_: object,
    ) -> DfsFile:
        mode = mode.replace("b", "") + "b"
        staged = None
        if not autocommit and mode != "rb":
            if "w" not in mode:
                raise ValueError(f"a transaction can only write whole files, not use mode {mode!r}")
            staged = self._temporary(path)
        thread = pool_thread()
        (volume, inside) = self._split(staged or path)

        async def open_file() -> tuple[VolumeLoan, File]:
            loan = await thread.value.borrow(self._choose(volume, write=mode != "rb"))
            try:
                if staged or (content and content.is_restricted()):
                    await _make_parents(loan.volume, inside)
                    final = self._split(path)[1]
                    await prepare_file(loan.volume, inside, final, content or StreamedContent())
                return loan, await _open_file(loan.volume, inside, mode)
            except BaseException:
                loan.release()
                raise

        with self._errors(path):
            return DfsFile(self, path, mode, *thread.run(open_file), staged)

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_: object
    ) -> bytes:
        """Return the bytes of a file, or the slice `[start:end]` of them."""

        async def read(volume: Volume, inside: str) -> bytes:
            file = await _open_file(volume, inside, "rb")
            try:
                wanted = range(await file.size())[start:end]
                file.seek_nowait(wanted.start)
                return await file.read(len(wanted))
            finally:
                await file.close()

        return self._call(read, path)

    def pipe_file(
        self, path: str, value: bytes, mode: str = "overwrite", **options: object
    ) -> None:
        """Write a whole file. With `mode="create"`, only one of several writers succeeds."""
        view = byte_view(value)  # A wrong type must fail before the file is emptied.
        with self.open(path, "xb" if mode == "create" else "wb", **options) as file:
            file.write(view)


def _directory(name: str) -> Info:
    return {"name": name, "type": "directory", "size": 0}


async def _describe(volume: Volume, name: str, inside: str, attr: Attr) -> Info:
    link: _LinkInfo = {"islink": attr.is_symlink}
    if attr.is_symlink:
        link["destination"] = os.fsdecode(await volume.fs.readlink(attr.ino))
        try:
            attr = await volume.stat(inside)
        except FsError as e:  # a dangling link is described itself
            if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                raise
    other = "link" if attr.is_symlink else "other"
    return {
        "name": name,
        **link,
        "type": "file" if attr.is_file else "directory" if attr.is_dir else other,
        "size": attr.size if attr.is_file else 0,
        "mode": attr.st_mode,
        "uid": attr.uid,
        "gid": attr.gid,
        "ino": attr.ino,
        "nlink": attr.nlink,
        "mtime": attr.mtime / 1e9,
        "created": attr.btime / 1e9,
        "version": attr.dataver,
    }


def _stays_link(info: Info, entered: Container[str] | None) -> bool:
    """Whether a recursive copy has met a link that leads to nothing, or to a directory it skips."""
    if entered is None or not info.get("islink"):
        return False
    kind: str = info["type"]
    return kind == "link" or (kind == "directory" and info["name"] not in entered)


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, MISSING):
        raise error


async def _make_parents(volume: Volume, inside: str) -> None:
    if not await volume.exists(parent := posixpath.dirname(inside)):
        await volume.mkdir(parent, parents=True)


async def _remove_levels(volume: Volume, inside: str, depth: int) -> None:
    """Remove a tree down to `depth` levels, and keep the directories that have deeper entries."""
    if (await volume.stat(inside, follow=False)).is_dir:
        for name in await volume.list(inside) if depth > 0 else ():
            await _remove_levels(volume, f"{inside}/{name}", depth - 1)
        if (await volume.stat(inside)).size:  # The directory still has entries.
            return
    await volume.remove(inside)


async def _open_file(volume: Volume, inside: str, mode: str) -> File:
    """Open a file as Python's `open` does, but create its parents for writing."""
    if inside == "/":
        raise fs_error(errno.EISDIR)
    if "r" not in mode:
        await _make_parents(volume, inside)
    attempts = ATTEMPTS
    while True:
        try:
            file = await volume.open_file(inside, mode)
            break
        except FsError as e:
            attempts -= 1
            if not attempts or e.errno != errno.ESTALE:
                raise
    if "a" in mode:
        await file.seek(0, os.SEEK_END)
    return file

"""Comparisons of the real system with the model, and their messages."""

import contextlib
import errno
import os
import stat
import time

TIMEOUT = 30  # seconds for what dfs promises within a few; the machine may be busy


class Mismatch(AssertionError):
    """The system does not do what the model says."""


def expect(what, got, expected):
    if got == expected:
        return
    if isinstance(got, bytes) and isinstance(expected, bytes):
        at = next(
            (i for i, byte in enumerate(got) if expected[i : i + 1] != bytes([byte])), len(got)
        )
        raise Mismatch(
            f"{what}: expected {len(expected)} bytes, got {len(got)}; at offset {at} expected"
            f" {expected[at : at + 8].hex() or 'the end'}, got {got[at : at + 8].hex() or 'the end'}"
        )
    raise Mismatch(f"{what}: expected {expected!r}, got {got!r}")


@contextlib.contextmanager
def fails_with(what, number):
    """The block must raise `OSError` with this errno."""
    try:
        yield
    except OSError as e:
        expect(what, errno.errorcode[e.errno], errno.errorcode[number])
    else:
        raise Mismatch(f"{what}: expected {errno.errorcode[number]}, but it succeeded")


def eventually(function, *arguments, tolerate=()):
    """Repeat a comparison that dfs promises to come true soon.  Returns what the function returns."""
    end, pause = time.monotonic() + TIMEOUT, 0.005
    while True:
        try:
            return function(*arguments)
        except (Mismatch, *tolerate):
            if time.monotonic() > end:
                raise
        time.sleep(pause)
        pause = min(2 * pause, 0.5)


def read_all(fd):
    data = b""
    while part := os.pread(fd, 1 << 20, len(data)):
        data += part
    return data


def read_xattrs(file):
    """The extended attributes of a path or descriptor, without that of the S3 gateway."""
    names = {name for name in os.listxattr(file) if not name.startswith("user.dfs.s3.content")}
    names.discard("user.dfs.s3")
    return {name: os.getxattr(file, name) for name in sorted(names)}


def expect_names(what, root, tree, *, links=True):
    """The directory `root` has the names of a tree, and each name leads to the right file."""
    for directory in tree.directories:
        listing = sorted(os.listdir(root / directory))
        expect(f"{what}: names in /{directory}", listing, tree.listing(directory))
    for path in tree.paths():
        file = tree.files.get(path)
        if file is None:
            expect(f"{what}: /{path} exists", os.path.lexists(root / path), False)
            continue
        found = os.lstat(root / path)
        expect(f"{what}: mode of /{path}", oct(stat.S_IMODE(found.st_mode)), oct(file.mode))
        if links:
            expect(f"{what}: links of /{path}", found.st_nlink, len(tree.paths_of(file)))


def expect_tree(what, root, tree, *, links=True):
    """The directory `root` has the names and the contents of a tree."""
    expect_names(what, root, tree, links=links)
    for path, file in tree.files.items():
        expect(f"{what}: /{path}", (root / path).read_bytes(), file.data)

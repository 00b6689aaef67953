"""What the programs do in their turns. Each returns what it saw, in a form that ext4 gives too.

All take two absolute paths and a number, and use those that they need.
"""

import ctypes
import io
import os
import stat
import subprocess
import tarfile
from pathlib import Path

USER = 4242
SET_TIMES = 10**9  # An earlier mtime was set by a program, and so is the same on both sides.
_libc = ctypes.CDLL(None)


def attributes(s):
    common = s.st_mode, s.st_uid, s.st_gid
    if stat.S_ISDIR(s.st_mode):
        return common
    return *common, s.st_size, s.st_nlink, min(s.st_mtime, SET_TIMES)


def tree(top):
    """Relative path -> attributes and content, for everything below a directory."""
    found = {}
    for entry in list(os.scandir(top)):
        content = None
        if entry.is_symlink():
            content = os.readlink(entry)
        elif entry.is_dir():
            found |= {f"{entry.name}/{name}": seen for name, seen in tree(entry).items()}
        else:
            content = Path(entry).read_bytes()
        found[entry.name] = attributes(entry.stat(follow_symlinks=False)), content
    return found


def tool(*command, **options):
    return subprocess.run(command, capture_output=True, check=False, timeout=120, **options)


def put(path, mode, number):
    with open(path, mode) as file:
        file.write(b"%d\n" % number * (1, 1, 30, 700, 9000)[number % 5])
        if number % 4 == 0:
            file.flush()
            os.fsync(file.fileno())


def read_as_user(path, *_):
    _libc.setfsuid(USER)
    try:
        return path.read_bytes()
    finally:
        _libc.setfsuid(0)


def archive(path, *_):
    done = tool("tar", "--sort=name", "-cf", "-", "-C", path.parent, ".")
    if done.returncode:
        return done.returncode
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as tar:
        return [(m.name, m.mode, m.linkname, m.isreg() and tar.extractfile(m).read()) for m in tar]


def copy_with_tar(source, target, _):
    packed = tool("tar", "--sort=name", "-cf", "-", "-C", source.parent, source.name)
    return packed.returncode, tool("tar", "-x", "-C", target.parent, input=packed.stdout).returncode


def replace(path, _, number):
    put(f"{path}.new", "wb", number)
    os.rename(f"{path}.new", path)


def switch_link(path, target, _):
    os.symlink(target.name, f"{path}.next")
    os.rename(f"{path}.next", path)


def rotate_log(path, _, number):
    script = 'mv -T "$0.1" "$0.2"; mv -T "$0" "$0.1" && echo "$1" >>"$0"'
    return tool("sh", "-c", script, path, str(number)).returncode


def copy_and_truncate_log(path, *_):
    return tool("sh", "-c", 'cp -T "$0" "$0.1" && truncate -s 0 "$0"', path).returncode


def archive_directory(path, _, number):
    os.rename(path.parent, f"{path.parent}.{number}")
    os.mkdir(path.parent)


READS = {
    "stat": lambda path, *_: attributes(path.stat()),
    "lstat": lambda path, *_: attributes(path.lstat()),
    "stat parent": lambda path, *_: attributes(path.parent.stat()),
    "read": lambda path, *_: path.read_bytes(),
    "read as a user": read_as_user,
    "readlink": lambda path, *_: os.readlink(path),
    "getxattr": lambda path, *_: os.getxattr(path, "user.a"),
    "list parent": lambda path, *_: sorted(os.listdir(path.parent)),
    "walk parent": lambda path, *_: tree(path.parent),
    "tar -c": archive,
}
CHANGES = {
    "write": lambda path, _, number: put(path, "wb", number),
    "append": lambda path, _, number: put(path, "ab", number),
    "overwrite": lambda path, _, number: put(path, "r+b", number),
    "create exclusively": lambda path, _, number: put(path, "xb", number),
    "replace": replace,
    "truncate": lambda path, _, number: os.truncate(path, number % 5000),
    "chmod": lambda path, _, number: path.chmod((0o600, 0o644, 0o755)[number % 3]),
    "chmod parent": lambda path, _, number: path.parent.chmod((0o700, 0o755)[number % 2]),
    "chown": lambda path, _, number: os.chown(path, USER * (number % 2), number % 3),
    "utime": lambda path, _, number: os.utime(path, (number, number)),
    "setxattr": lambda path, _, number: os.setxattr(path, "user.a", b"%d" % number),
    "unlink": lambda path, *_: path.unlink(),
    "mkdir": lambda path, *_: path.mkdir(parents=True),
    "rmdir": lambda path, *_: path.rmdir(),
    "rename": lambda path, other, _: os.rename(path, other),
    "rename onto": lambda path, other, _: os.rename(other, path),
    "link": lambda path, other, _: os.link(path, other),
    "switch link": switch_link,
    "archive directory": archive_directory,
    "rotate log": rotate_log,
    "copy and truncate log": copy_and_truncate_log,
    "mv": lambda path, other, _: tool("mv", path, other).returncode,
    "cp -a": lambda path, other, number: tool("cp", "-a", path, f"{other}.{number}").returncode,
    "rm -r": lambda path, *_: tool("rm", "-r", path).returncode,
    "tar -c | tar -x": copy_with_tar,
}

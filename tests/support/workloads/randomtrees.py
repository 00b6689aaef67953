"""Seeded directory trees with every kind of file, and rsync as the judge of their copies."""

import os
import shutil
import struct
import subprocess

NAMES = (b"a", b"b", b"c", b"a.b", b".hidden", b"n\xe4me", b"two\nlines", b"*", b"x" * 255)
NO_ID = 0xFFFFFFFF
ACL = struct.pack(
    "<I" + "HHI" * 5, 2, 1, 6, NO_ID, 2, 4, 7, 4, 4, NO_ID, 16, 6, NO_ID, 32, 0, NO_ID
)
ACTIONS = ["mkdir", "write", "link"] * 3 + ["symlink", "fifo", "sparse", "remove", "split"]


def paths(root):
    """All paths below a directory, sorted."""
    return sorted(
        os.path.join(above, name)
        for above, directories, files in os.walk(os.fsencode(root))
        for name in directories + files
    )


def is_directory(path):
    return os.path.isdir(path) and not os.path.islink(path)


def mutate(root, random, steps):
    """Change a tree at random. There are few names, so they often change their type."""
    root = os.fsencode(root)
    os.makedirs(root, exist_ok=True)
    for _ in range(steps):
        directory = random.choice([root, *filter(is_directory, paths(root))])
        _replace(root, os.path.join(directory, random.choice(NAMES)), random)
        _change_attribute(random.choice([root, *paths(root)]), random)


def _replace(root, path, random):
    action = random.choice(ACTIONS)
    if is_directory(path):
        shutil.rmtree(path)
    elif os.path.lexists(path):
        os.unlink(path)
    files = [p for p in paths(root) if not is_directory(p)]
    if action == "mkdir":
        os.mkdir(path)
    elif action == "link" and files:
        os.link(random.choice(files), path, follow_symlinks=False)
    elif action == "split":  # an identical file takes the place of a hard link
        for linked in [p for p in files if os.lstat(p).st_nlink > 1][:1]:
            subprocess.run(["cp", "-a", linked, path], check=True)
            os.rename(path, linked)
    elif action == "symlink":
        os.symlink(random.choice((b".", *NAMES)), path)
    elif action == "fifo":
        os.mkfifo(path)
    elif action in ("write", "sparse"):
        with open(path, "wb") as file:
            file.seek(random.randrange(1 << 20) if action == "sparse" else 0)
            file.write(random.randbytes(random.choice((0, 1, 100, 4096, 4097, 300_000))))
            file.truncate(file.tell() + (50_000 if action == "sparse" else 0))
        os.utime(path, ns=(0, random.randrange(10**18)))


def _change_attribute(path, random):
    action = random.choice(("owner", "time", "mode", "xattr", "acl", "strip"))
    if action == "owner":
        os.lchown(path, random.randrange(3), random.randrange(3))
    elif action == "time":
        os.utime(path, ns=(0, random.randrange(10**18)), follow_symlinks=False)
    elif os.path.islink(path) or not (os.path.isfile(path) or os.path.isdir(path)):
        return
    elif action == "mode":
        os.chmod(path, random.randrange(0o10000))
    elif action == "xattr":
        os.setxattr(
            path, b"user." + random.choice(NAMES[:6]), random.randbytes(random.randrange(9))
        )
    elif action == "acl":
        os.setxattr(path, f"system.posix_acl_{'default' if os.path.isdir(path) else 'access'}", ACL)
    else:
        for name in os.listxattr(path):
            os.removexattr(path, name)


def differences(one, other):
    """What rsync would change. It runs both ways, because it tolerates additional hard links."""
    command = ["rsync", "-naciHAX", "--delete", "--modify-window=-1"]
    return [
        line
        for a, b in ((one, other), (other, one))
        for line in subprocess.check_output([*command, f"{a}/", f"{b}/"]).splitlines()
    ]

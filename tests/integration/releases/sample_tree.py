"""A tree with every kind of object, to compare before and after an upgrade."""

import os


def fill(place, original):
    """Create one of each kind of object that a volume can hold."""
    place.mkdir()
    (place / "small").write_text("a few bytes")
    (place / "large").write_bytes(original.read_bytes())
    with open(place / "sparse", "wb") as file:
        file.truncate(3 << 20)
        file.seek(2 << 20)
        file.write(b"after the hole")
    (place / "hard").hardlink_to(place / "small")
    (place / "soft").symlink_to("nowhere")
    (place / "folder").mkdir(mode=0o1770)
    for i in range(300):
        (place / "folder" / f"entry{i}").touch()
    os.mkfifo(place / "fifo", 0o600)
    os.chown(place / "small", 12, 34)
    os.chmod(place / "small", 0o640)
    os.utime(place / "small", ns=(10**18, 10**18 + 1))
    os.setxattr(place / "small", "user.colour", b"blue")


def look(place):
    """Everything that programs can observe in the tree."""
    seen = {}
    for path in sorted(place.rglob("*")):
        s = path.lstat()
        content = (
            path.read_bytes() if path.is_file() and not path.is_symlink()
            else os.readlink(path) if path.is_symlink()
            else None
        )  # fmt: skip
        seen[str(path.relative_to(place))] = (
            s.st_ino, s.st_mode, s.st_nlink, s.st_uid, s.st_gid, s.st_size, s.st_mtime_ns, content,
            sorted(os.listxattr(path, follow_symlinks=False)),
        )  # fmt: skip
    return seen

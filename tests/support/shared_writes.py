"""Seeded calls on files that several mounts keep open, and what each call must see.

One call ends before the next begins, and none syncs. Each `open` and `stat` must therefore show the
effect of all earlier calls, on whichever mount they were made.
"""

from random import Random
from typing import NamedTuple

MOUNTS = 3
PATHS = ("top", "a/one", "a/two", "b/one")
LENGTHS = (1, 150, 150, 3000, 4096, 20_000, 200_000)
WEIGHTS = {
    "write": 6, "append": 6, "truncate": 1, "stat": 2, "fstat": 3, "open": 3, "reopen": 1,
    "names": 1,
}  # fmt: skip


class Call(NamedTuple):
    """`fstat` also reads the file through that descriptor, and `open` through a new one.

    `names` creates and removes files beside it, so that the mounts come to share the directory.
    """

    mount: int
    path: str
    kind: str
    offset: int
    data: bytes
    content: bytes  # of the file after the call


class SharedFiles:
    """Chooses the calls. A mount often makes several in a row, and so gets leases."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.contents = dict.fromkeys(PATHS, b"")

    def calls(self, bursts, mounts=range(MOUNTS)):
        random = self.random
        for _ in range(bursts):
            mount = random.choice(mounts)
            path = random.choice(PATHS)
            for _ in range(random.choice((1, 1, 2, 6, 12))):
                (kind,) = random.choices([*WEIGHTS], [*WEIGHTS.values()])
                yield self.call(mount, path, kind)

    def call(self, mount, path, kind):
        random = self.random
        old = self.contents[path]
        offset = random.randrange(len(old) + 100)
        data = b""
        if kind in ("write", "append"):
            data = random.randbytes(random.choice(LENGTHS))
            offset = offset if kind == "write" else len(old)
            self.contents[path] = (
                old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]
            )
        elif kind == "truncate":
            offset = random.choice((0, offset, offset // 8))
            self.contents[path] = old[:offset].ljust(offset, b"\0")
        return Call(mount, path, kind, offset, data, self.contents[path])


def require_content(call, found):
    """`found` is the size that a `stat` has shown, or the content that was read."""
    where = f"{call.kind} of {call.path} on mount {call.mount}"
    size = found if isinstance(found, int) else len(found)
    assert size == len(call.content), f"stale: {where} found {size} of {len(call.content)} bytes"
    is_right = isinstance(found, int) or found == call.content
    assert is_right, f"stale: {where} found other bytes"

"""Programs on several mounts that deliver files through shared directories, and compete for names."""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor


def deliver_everywhere(tops, prefix, count):
    """Deliver `count` files through `tmp` to `new` on each mount; returns their part of the tree.

    After each delivery, a program tries to create a name that all the others want too.
    """

    def program(n):
        top, made = tops[n], []
        for i in range(count):
            name = f"{prefix}-{n}-{i}"
            with open(top / "tmp" / name, "xb", buffering=0) as file:
                file.write(name.encode())
                if i % 2:
                    os.fsync(file.fileno())
            os.rename(top / "tmp" / name, top / "new" / name)
            made.append((f"new/{name}", name.encode()))
            contested = f"tmp/{prefix}-{i}"
            with contextlib.suppress(FileExistsError), open(top / contested, "xb") as file:
                file.write(name.encode())
                made.append((contested, name.encode()))
        return made

    with ThreadPoolExecutor(len(tops)) as pool:
        made = [each for found in pool.map(program, range(len(tops))) for each in found]
    assert len(made) == len(dict(made)) == count * (len(tops) + 1), "a name needs one winner"
    return dict(made)

"""`python -m fuse`: mount a volume."""

import sys

from dfs.cycles import tune_for_startup
from dfs.interrupt import QuietInterrupt


def main() -> int:
    """Run `dfs.fuse.program`, or what holds the device for it."""
    arguments = sys.argv[1:]
    if "--survive" in arguments and not any(a.startswith("--held=") for a in arguments):
        from dfs.fuse.holder import main as hold

        return hold(arguments)
    from dfs.fuse.program import main as mount

    return mount()


if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        status = main()
    sys.exit(status)

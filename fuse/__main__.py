"""The entry point of `python -m fuse`; it imports little, so that the supervisor stays small."""

import sys

from dfs.system.interrupt import QuietInterrupt
from dfs.system.memory.python_gc import tune_for_startup


def main() -> int:
    """Run the supervisor of a `--survive` mount, or else the mount process itself."""
    arguments = sys.argv[1:]
    if "--survive" in arguments and not any(a.startswith("--held=") for a in arguments):
        from dfs.fuse.survive.supervisor import main as hold

        return hold(arguments)
    from dfs.fuse.program import main as mount

    return mount()


if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        status = main()
    sys.exit(status)

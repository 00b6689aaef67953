"""`dfs`: runs a command; whatever ends it is one line on stderr and an exit status.

Ctrl-C is that, too, while modules are still being loaded: nothing of weight is imported before
`main` is ready for it, not even click.
"""

import os
import sys

from dfs.system.interrupt import QuietInterrupt
from dfs.system.python_gc import tune_for_startup


def main(argv: list[str] | None = None) -> None:
    """Run the command line and end the process."""
    with QuietInterrupt("dfs: interrupted"):
        tune_for_startup()
        _fill_standard_descriptors()
        from dfs.cli.runner import run

        status = run(argv)
    sys.exit(status)


def _fill_standard_descriptors() -> None:
    """Keep files and sockets that we open from becoming standard input or output.

    Python leaves the stream of a descriptor that was closed when we started at None.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)


if __name__ == "__main__":
    main()

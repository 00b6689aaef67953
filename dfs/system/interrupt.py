"""Ctrl-C ends our programs in a line or in none, but never in a traceback, whenever it comes.

Most of a short command is loading modules, so this one imports nothing that Python has not loaded
itself, and programs import everything else inside a `QuietInterrupt`.
"""

import os
import sys

INTERRUPTED = 130  # exit status, as of shells


class QuietInterrupt:
    """A block that is the whole life of a process; ends the process if it is interrupted."""

    def __init__(self, line: str = "") -> None:
        """`line` is said on stderr then."""
        self._line = line

    def __enter__(self) -> None:
        """Nothing to do: Python raises `KeyboardInterrupt`."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Take no notice of an interrupt any more: what there was to do is done, or given up."""
        import signal

        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if error is not None and is_interrupt(error):
            if self._line:
                sys.stderr.write(self._line + "\n")
            sys.stderr.flush()
            # not by way of the interpreter's end, which would wait for threads and print what
            # the interrupt broke
            os._exit(INTERRUPTED)


def is_interrupt(error: BaseException) -> bool:
    """Whether an error, or one of a group, is a `KeyboardInterrupt`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interrupt, error.exceptions))
    return isinstance(error, KeyboardInterrupt)

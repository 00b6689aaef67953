"""Makes Ctrl-C end a program with at most one line of output, and never with a traceback.

A short command spends most of its time loading modules. Programs therefore do their other imports
inside `QuietInterrupt`, and this module imports only what Python has already loaded.
"""

import os
import sys

INTERRUPTED = 130  # exit status, as of shells


class QuietInterrupt:
    """A context manager around a whole program, which exits the process on Ctrl-C."""

    def __init__(self, line: str = "") -> None:
        """`line` is written to stderr after an interrupt."""
        self._line = line

    def __enter__(self) -> None:
        """Nothing to do: Python raises `KeyboardInterrupt`."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Ignore further interrupts, and exit if the block was interrupted."""
        import signal

        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if error is not None and is_interrupt(error):
            if self._line:
                sys.stderr.write(self._line + "\n")
            sys.stderr.flush()
            # A normal exit would wait for threads and print the errors that the interrupt caused.
            os._exit(INTERRUPTED)


def is_interrupt(error: BaseException) -> bool:
    """Whether an error, or one of a group, is a `KeyboardInterrupt`."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_interrupt, error.exceptions))
    return isinstance(error, KeyboardInterrupt)

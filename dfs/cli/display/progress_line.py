"""A line that shows what a long command is doing, on a terminal only.

Transfers of bytes have a bar with a rate instead; see `dfs.cli.display.progress`.
"""

import sys
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from dfs.base.formatting import printable

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

DELAY = 1.0  # seconds before the line appears
BAR_WIDTH = 20


class ProgressLine:
    """A context manager that shows a title, the progress and the elapsed time on stderr.

    A thread draws the line, so it also moves while the command waits or computes. The block must
    not prompt, which includes opening an encrypted volume. It prints with `warn` and `say` of
    `dfs.cli.common.invocation`, whose text appears above the line.
    """

    def __init__(self, title: str, status: Callable[[], str] = str) -> None:
        """`status` describes the progress of work that does not call `update`."""
        self.on_terminal = sys.stderr is not None and sys.stderr.isatty()
        self._title = title
        self._status = status
        self._step = ("", 0, 0)
        self._began = time.monotonic()
        self._timer = threading.Timer(DELAY, self._show)
        self._live: Live | None = None

    def __enter__(self) -> Self:
        if self.on_terminal:
            self._timer.start()
        return self

    def __exit__(self, *_error: object) -> None:
        if self._timer.is_alive():
            self._timer.cancel()
            self._timer.join()
        if self._live is not None:
            self._live.stop()

    def update(self, what: str, done: int = 0, total: int = 0) -> None:
        """Set the current step. `what` names the things that are counted, if any."""
        self._step = what, done, total

    def _show(self) -> None:
        from rich.console import Console
        from rich.live import Live

        # Without `soft_wrap`, line breaks would be inserted into commands that the user pastes.
        console = Console(stderr=True, soft_wrap=True)
        self._live = Live(
            console=console,
            get_renderable=self._render,
            transient=True,
            redirect_stdout=sys.stdout is not None and sys.stdout.isatty(),
        )
        self._live.start(refresh=True)
        console.show_cursor()  # a command that is killed could not restore it

    def _render(self) -> "RenderableType":
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        what, done, total = self._step
        if done < total:
            what = f"{done:,} of {total:,} {what}"
        elif done:
            what = f"{done:,} {what}"
        text = ": ".join(filter(None, (self._title, what or self._status())))
        minutes, seconds = divmod(int(time.monotonic() - self._began), 60)
        bar = [ProgressBar(total, done, BAR_WIDTH)] if done < total else []
        row = Table.grid(padding=(0, 1))
        row.add_row(
            Text(f"{minutes}:{seconds:02}", "progress.elapsed"),
            Text(printable(text), no_wrap=True, overflow="ellipsis"),
            *bar,
        )
        return row

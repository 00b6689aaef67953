"""The form of the progress line for transfers of bytes."""

import time
from typing import TYPE_CHECKING, Self

from dfs.cli.display import progress_line

if TYPE_CHECKING:
    from rich.progress import Progress


class ProgressMeter(progress_line.ProgressLine):
    """A progress line that counts files and bytes, and shows the rate and the remaining time."""

    def __init__(self, verb: str, *, quiet: bool = False) -> None:
        """`verb` is the label of the bar. A `quiet` meter only counts."""
        super().__init__(verb)
        self.on_terminal = self.on_terminal and not quiet
        self._bar: Progress | None = None
        self._total = self.files = self.bytes = 0

    def __enter__(self) -> Self:
        """Start no timer: `done` shows the bar, so the block may prompt before data flows."""
        self._began = time.monotonic()
        return self

    def expect(self, size: int) -> None:
        """Add bytes to the expected total."""
        self._total += size

    def done(self, size: int) -> None:
        """Add bytes to the completed total."""
        self.bytes += size
        is_due = self.on_terminal and time.monotonic() - self._began >= progress_line.DELAY
        if is_due and self._live is None:
            self._show()

    def _render(self) -> "Progress":
        from rich import progress

        if self._bar is None:
            self._bar = progress.Progress(
                "{task.description}",
                progress.BarColumn(),
                progress.DownloadColumn(binary_units=True),
                progress.TransferSpeedColumn(),
                progress.TimeRemainingColumn(),
            )
            self._bar.add_task(self._title)
        (task,) = self._bar.task_ids
        self._bar.update(task, completed=self.bytes, total=max(self._total, self.bytes))
        return self._bar

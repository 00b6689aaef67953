"""The progress bar, on a terminal."""

import io

import trio

from dfs.cli.common.invocation import warn
from dfs.cli.display import progress


class Terminal(io.TextIOWrapper):
    def __init__(self):
        super().__init__(io.BytesIO(), "utf-8", write_through=True)

    def isatty(self):
        return True

    def getvalue(self):
        return self.buffer.getvalue().decode()


async def test_a_message_during_a_transfer_gets_its_own_line(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    with progress.ProgressMeter("get") as meter:
        meter.expect(100)
        await trio.sleep(progress.BAR_DELAY)
        meter.done(50)
        warn("v:/a: gone")
    assert "dfs: v:/a: gone\n" in terminal.getvalue()
    before = terminal.getvalue().partition("dfs: v:/a")[0]
    assert before.endswith(("\x1b[2K", "\r"))  # the bar's line was wiped

"""The progress bar, on a terminal."""

import io

from dfs.cli.common.invocation import warn
from dfs.cli.display import progress, progress_line


class Terminal(io.TextIOWrapper):
    def __init__(self):
        super().__init__(io.BytesIO(), "utf-8", write_through=True)

    def isatty(self):
        return True

    def getvalue(self):
        return self.buffer.getvalue().decode()


def test_a_message_during_a_transfer_gets_its_own_line(monkeypatch):
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(progress_line, "DELAY", 3600)
    with progress.ProgressMeter("get") as meter:
        meter.expect(100)
        meter.done(0)
        assert not terminal.getvalue()
        monkeypatch.setattr(progress_line, "DELAY", 0)
        meter.done(50)
        warn("v:/a: gone")
    assert "dfs: v:/a: gone\n" in terminal.getvalue()
    assert "50/100 bytes" in terminal.getvalue()
    before = terminal.getvalue().partition("dfs: v:/a")[0]
    assert before.endswith(("\x1b[2K", "\r"))  # the bar's line was wiped

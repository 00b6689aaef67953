"""The progress line of long commands, on a pseudo-terminal and in a pipe."""

import time

from dfs.cli.display import progress_line
from tests.support.hosts.terminal import on_terminal

LONG = "dfs node join " + "x" * 200
PROGRAM = f"""
import sys
from dfs.cli.common import invocation
from dfs.cli.display import progress_line
progress_line.DELAY = float(sys.argv[1])
with progress_line.ProgressLine("[bold]a\\x1b[2J") as line:
    line.update("chunks", 3, 1200)
    sys.stdin.read()
    invocation.say("{LONG}")
"""
ERASE = b"\x1b[2K"


def test_the_line_is_shown_and_erased_and_leaves_a_piped_stdout_alone():
    with on_terminal("-c", PROGRAM, 0) as terminal:
        terminal.expect("3 of 1,200 chunks")
        assert terminal.finish() == (0, LONG + "\n")
    assert r"[bold]a\x1b[2J" in terminal.text
    assert terminal.raw.endswith(ERASE)


def test_a_message_appears_unbroken_above_the_line():
    with on_terminal("-c", PROGRAM, 0, stdout_too=True) as terminal:
        terminal.expect("chunks")
        terminal.finish()
    assert ERASE + LONG.encode() + b"\r\n" in terminal.raw


def test_short_work_shows_nothing_and_does_not_wait_for_the_delay():
    with on_terminal("-c", PROGRAM, 3600) as terminal:
        assert terminal.finish() == (0, LONG + "\n")
    assert terminal.raw == b""


def test_a_pipe_gets_nothing(monkeypatch, capfd):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setattr(progress_line, "DELAY", 0)
    with progress_line.ProgressLine("checking"):
        time.sleep(0.05)
    assert capfd.readouterr() == ("", "")

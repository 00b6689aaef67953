"""Rate limiting of repeated log messages."""

import logging

from dfs.client.data.writing.loss_report import LossReport
from dfs.system.log_limiter import LINES, LogLimiter


def test_repeats_of_a_message_are_limited_per_minute():
    repeats = LogLimiter()
    written = []

    def log(message, when, *args):
        record = logging.LogRecord("dfs", logging.INFO, "", 0, message, args, None)
        record.created = when
        if repeats.filter(record):
            written.append(record.getMessage())

    for i in range(5000):
        log("closed the connection of %s", 1e9 + i / 100, i)
    log("another", 1e9 + 50)
    assert len(written) == LINES + 1
    assert written[0] == "closed the connection of 0"
    assert written[LINES - 1].startswith(f"closed the connection of {LINES - 1} (similar messages")
    log("closed the connection of %s", 1e9 + 61, "x")
    assert written[-1] == "closed the connection of x"
    log("closed the connection of %s", 5e8, "y")  # the clock was set back
    assert written[-1] == "closed the connection of y"


def test_every_lost_file_is_logged(caplog):
    caplog.handler.addFilter(limiter := LogLimiter())
    report = LossReport()
    for i in range(2 * LINES):
        report.add(b"/file%d" % i, "a conflict")
    caplog.handler.removeFilter(limiter)
    assert len(caplog.records) == 2 * LINES

"""The line with which a new mount process reports its success or its error."""

import os
from types import SimpleNamespace

from dfs.admin.mounting.mounts import _wait_ready


def test_the_report_of_a_process_that_has_just_exited_is_read():
    reader, writer = os.pipe()
    lines = [b"error 7: refused\n"]

    def report_and_exit():
        if lines:
            os.write(writer, lines.pop())
        return 1

    child = SimpleNamespace(poll=report_and_exit)
    deadline = SimpleNamespace(expired=lambda: False)
    try:
        assert _wait_ready(reader, child, deadline) == "error 7: refused"
    finally:
        os.close(reader)
        os.close(writer)

"""Logs of different machines can be read side by side."""

import re
import subprocess
import sys
import time


def test_stamps_are_those_of_utc_wherever_it_runs(tmp_path):
    path = tmp_path / "log"
    program = (
        "import logging; from dfs.system.logs import start_logging; start_logging('info', r'%s');"
        "logging.getLogger('a').info('up'); logging.getLogger('a').debug('details')"
    )
    began = time.gmtime()
    environment = {"TZ": "Asia/Tokyo"}
    subprocess.run([sys.executable, "-c", program % path], env=environment, check=True)
    (line,) = path.read_text().splitlines()
    stamp, rest = line.split(" ", 1)
    assert rest == "INFO a: up"
    assert re.fullmatch(r"[\d-]{10}T[\d:]{8}\.\d{3}Z", stamp)
    minutes = [time.strftime("%Y-%m-%dT%H:%M", moment) for moment in (began, time.gmtime())]
    assert stamp[:16] in minutes

"""Logs of different machines can be read side by side."""

import re
import subprocess
import sys
import time

import pytest

from dfs.system.logs import LOG_VARIABLE, MAX_LOG


def test_timestamps_are_utc_in_every_time_zone(tmp_path):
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


def log_to_full_file(path, rotated):
    program = (
        "import logging; from dfs.system.logs import start_logging; start_logging('info');"
        "logging.info('one'); logging.info('two')"
    )
    path.touch(0o600)
    with path.open("ab") as log:
        log.truncate(MAX_LOG - 1)
        environment = {LOG_VARIABLE: str(rotated)}
        subprocess.run([sys.executable, "-c", program], env=environment, stderr=log, check=True)


def test_a_full_log_replaces_the_older_file_and_keeps_its_mode(tmp_path):
    path, older = tmp_path / "mount.log", tmp_path / "mount.log.1"
    older.write_text("the oldest lines")
    log_to_full_file(path, path)
    assert re.fullmatch(r"[\w:.-]+ INFO root: two\n", path.read_text())
    assert older.read_bytes().endswith(b"one\n")
    assert older.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("rotated", ["mount.log", "other.log"])
def test_a_log_is_kept_if_it_cannot_be_copied_or_is_another_file(tmp_path, rotated):
    path = tmp_path / "mount.log"
    (tmp_path / "mount.log.1").mkdir()
    (tmp_path / "other.log").touch()
    log_to_full_file(path, tmp_path / rotated)
    assert path.stat().st_size > MAX_LOG
    assert path.read_bytes().endswith(b"two\n")

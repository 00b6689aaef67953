"""The access log's file: rotation, clients' text, and failures."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import h11
import pytest
import trio.testing

from dfs.errors import ConfigError
from dfs.s3.access_log import AccessLog, RequestRecord
from dfs.s3.gateway import S3Gateway
from dfs.s3.http import S3Connection


def test_the_log_follows_a_rotation_and_outlasts_a_full_disk(tmp_path, caplog):
    path, connection = tmp_path / "log", S3Connection(trio.testing.memory_stream_pair()[0], "peer")
    record = RequestRecord("id", "GET", key='"\n\x1b\u2028'.encode())
    log = AccessLog(path)
    path.rename(tmp_path / "old")
    log.write(record, connection, 0.5)
    (line,) = path.read_text().splitlines()
    assert line.isprintable()
    assert json.loads(line)["key"].encode() == record.key
    path.unlink()
    path.symlink_to(Path("/dev/full"))
    log.write(record, connection, 0.5)
    assert "No space left" in caplog.text
    with pytest.raises(ConfigError, match="cannot be written"):
        AccessLog(tmp_path / "missing/log")


def test_an_incomplete_line_does_not_spoil_the_next(tmp_path, monkeypatch, caplog):
    path, connection = tmp_path / "log", S3Connection(trio.testing.memory_stream_pair()[0], "peer")
    log, write = AccessLog(path), os.write
    with monkeypatch.context() as nearly_full:
        nearly_full.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:10]))
        log.write(RequestRecord("first", "GET"), connection, 0.5)
    log.write(RequestRecord("second", "GET"), connection, 0.5)
    assert json.loads(path.read_text().splitlines()[-1])["request_id"] == "second"
    assert "incomplete line" in caplog.text


async def test_a_request_that_a_stop_cuts_off_is_logged_as_an_error(tmp_path):
    async def authenticate(_head):
        stop.cancel()
        await trio.sleep_forever()

    gate = SimpleNamespace(authenticate=authenticate)
    metrics = SimpleNamespace(observe=lambda *_: None)
    settings = SimpleNamespace(cors_origins=(), domains=(), behind_proxy=False, tls=None)
    gateway = S3Gateway(gate, None, None, metrics, settings, AccessLog(tmp_path / "log"))
    request = h11.Request(method="GET", target="/b/k", headers=[("Host", "h")])
    with trio.CancelScope() as stop:
        await gateway.handle(S3Connection(trio.testing.memory_stream_pair()[0], "peer"), request)
    assert json.loads((tmp_path / "log").read_text())["error"] == "Interrupted"

"""The S3 store against a local server whose downloads break."""

import os
import re
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from random import Random

import pytest

from dfs.client.backup import decayed, s3
from dfs.client.backup.decayed import BLOCK
from dfs.errors import StoreFailed, Unreachable

pytestmark = pytest.mark.realtime
PART = Random(1).randbytes(5 * BLOCK + 100)
OBJECTS = {"catalog": b"small", "other": PART[::-1], "part": PART}
ATTEMPTS = 10


class BreakingDownloads(BaseHTTPRequestHandler):
    """The server's `breaks_at` gives the position at which a download ends early, or None."""

    def begin(self, status, length, **headers):
        self.send_response_only(status)
        self.send_header("Content-Length", length)
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()

    def reply(self, status, text):
        self.begin(status, len(text))
        self.wfile.write(text.encode())

    def do_HEAD(self):
        self.begin(200, len(OBJECTS[self.path.rpartition("/")[2]]))

    def do_GET(self):
        if "list-type" in self.path:
            entries = "".join(
                f"<Contents><Key>{name}</Key><Size>{len(data)}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                for name, data in OBJECTS.items()
            )
            self.reply(200, f"<ListBucketResult>{entries}</ListBucketResult>")
            return
        data = OBJECTS[name := self.path.rpartition("/")[2]]
        start, end = 0, len(data)
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers["Range"] or ""):
            start, end = int(wanted[1]), int(wanted[2]) + 1
        at = self.server.breaks_at(name, start, end)
        if at == start:
            self.reply(503, "<Error><Code>SlowDownRead</Code></Error>")
            return
        content_range = f"bytes {start}-{end - 1}/{len(data)}"
        self.begin(206 if wanted else 200, end - start, Content_Range=content_range)
        self.wfile.write(data[start : at or end])


@pytest.fixture
def server(monkeypatch):
    for name in [n for n in os.environ if n.startswith("AWS_") or n.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(s3, "RETRIES", 0)
    monkeypatch.setattr(decayed, "STRIDE", 2 * BLOCK)
    monkeypatch.setattr(decayed, "ROUND_DELAYS", (0,) * len(decayed.ROUND_DELAYS))
    with HTTPServer(("127.0.0.1", 0), BreakingDownloads) as server:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "unused")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "unused")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


async def download():
    return await s3.BucketStore("s3://bucket").get("part")


@pytest.mark.parametrize("at", [0, 2 * BLOCK + 7, len(PART) - 1])
async def test_a_block_that_always_fails_reads_as_zeros(server, at):
    server.breaks_at = lambda _, start, end: at if start <= at < end else None
    expected, block = bytearray(PART), slice(at - at % BLOCK, at - at % BLOCK + BLOCK)
    expected[block] = bytes(len(PART[block]))
    assert await download() == expected


async def test_an_object_that_is_all_unreadable_in_a_working_bucket_has_failed(server):
    server.breaks_at = lambda name, start, _: start if name == "part" else None
    with pytest.raises(StoreFailed, match="check its disks"):
        await download()


@pytest.mark.parametrize("passes", [0, 1, 1000], ids="{} bytes pass".format)
@pytest.mark.parametrize("is_largest", [False, True])
async def test_downloads_that_all_break_are_an_outage(server, monkeypatch, passes, is_largest):
    if is_largest:
        monkeypatch.delitem(OBJECTS, "other")
    server.breaks_at = lambda _, start, end: start + passes if start + passes < end else None
    with pytest.raises(Unreachable):
        await download()


async def test_an_outage_that_begins_among_the_ranges_yields_no_zeros(server):
    requests = count()
    server.breaks_at = lambda _, start, __: None if next(requests) in (1, 2) else start + 1
    with pytest.raises(Unreachable):
        await download()


async def test_a_line_that_breaks_only_long_downloads_loses_nothing(server):
    server.breaks_at = lambda _, start, end: start + BLOCK if end - start > BLOCK else None
    assert await download() == PART


@pytest.mark.parametrize("seed", range(8))
async def test_a_line_that_breaks_at_random_yields_no_zeros(server, seed):
    """A download may take the line for an outage, but one of a few attempts must succeed."""
    random = Random(seed)

    def breaks_at(_name, start, end):
        is_whole = end - start == len(PART)
        return start + 1 if is_whole or random.random() < 0.3 else None

    server.breaks_at = breaks_at
    for _ in range(ATTEMPTS):
        with suppress(Unreachable):
            assert await download() == PART
            return
    pytest.fail(f"all {ATTEMPTS} downloads have raised Unreachable")

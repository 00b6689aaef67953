"""The S3 store against a local server that fails before or after it has done the work."""

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dfs.client.backup import s3
from dfs.client.backup.bucket_streams import BucketStream
from dfs.errors import AlreadyExists, StoreFailed

pytestmark = pytest.mark.realtime
CODES = {
    403: "AccessDenied",
    404: "NoSuchKey",
    409: "ConditionalRequestConflict",
    412: "PreconditionFailed",
    500: "InternalError",
    501: "NotImplemented",
}


class OneObject(BaseHTTPRequestHandler):
    """Each PUT takes one of the server's `faults`: whether to store, and the status if any."""

    def reply(self, status, body=b""):
        if status in CODES:
            body = f"<Error><Code>{CODES[status]}</Code></Error>".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(body))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        self.reply(200 if self.server.stored else 404, self.server.stored)

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        usual = (
            (False, 412) if self.server.stored and self.headers["If-None-Match"] else (True, 200)
        )
        stores, status = self.server.faults.pop(0) if self.server.faults else usual
        if stores:
            self.server.stored = body
        if status:
            self.reply(status)


@pytest.fixture
def server(monkeypatch):
    for name in [n for n in os.environ if n.startswith("AWS_") or n.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(s3, "RETRIES", 3)
    monkeypatch.setattr(s3, "FIRST_BACKOFF", 0)
    with HTTPServer(("127.0.0.1", 0), OneObject) as server:
        server.stored = b""
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "unused")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "unused")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    "faults",
    [[(True, 500)], [(True, None)], [(False, 500), (True, 409)], [(False, 500), (False, 409)]],
    ids=["error", "no reply", "first attempt succeeds late", "first attempt fails late"],
)
async def test_an_upload_is_not_refused_because_of_its_own_first_attempt(server, faults):
    server.faults, store = [*faults], s3.BucketStore("s3://bucket")
    await store.put("part", b"ours", exclusive=True)
    with pytest.raises(AlreadyExists, match="another upload"):
        await store.put("part", b"else", exclusive=True)
    assert (server.stored, server.faults) == (b"ours", [])


@pytest.mark.parametrize(("status", "advice"), [(409, "repeat the command"), (501, "dfs backup")])
async def test_a_lasting_refusal_names_the_next_step(server, status, advice):
    server.faults = [(False, status)] * 20
    with pytest.raises(StoreFailed, match=advice):
        await s3.BucketStore("s3://bucket").put("part", b"ours", exclusive=True)


async def test_a_new_stream_needs_no_permission_to_read_objects(server, monkeypatch):
    def only_list(request):
        request.reply(200 if "list-type" in request.path else 403, b"<ListBucketResult/>")

    monkeypatch.setattr(OneObject, "do_GET", only_list)
    assert await BucketStream("s3://bucket/stream").stored() == (0, None, None)

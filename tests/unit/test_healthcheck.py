"""The HEALTHCHECK of the image."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dfs.healthcheck import healthy


@pytest.fixture
def daemon():
    """A server of /healthz; its `status` and `text` are the answer."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            assert self.path == "/healthz"
            self.send_response(server.status)
            self.end_headers()
            self.wfile.write(server.text)

        def log_message(self, *_):
            pass

    server = HTTPServer(("127.0.0.1", 0), Handler)
    server.status, server.text = 200, b"ok\n"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize(
    "option", ["--metrics {}", "--metrics=0.0.0.0:{}", "--metrics=*:{}", "--metrics 127.0.0.1:{}"]
)
def test_the_check_uses_the_metrics_address_of_the_command_line(daemon, option):
    command_line = (
        f"tini -- python -m metadata {option.format(daemon.server_port)} --log-level debug"
    )
    assert healthy(command_line) == (True, "ok")
    daemon.status, daemon.text = 503, b"the disk is full\n"
    assert healthy(command_line) == (False, "the disk is full")


def test_an_unresponsive_daemon_is_unhealthy(daemon):
    port = daemon.server_port
    daemon.shutdown()
    daemon.server_close()
    good, words = healthy(f"python -m chunkserver --metrics {port}")
    assert not good
    assert words.startswith(f"no answer at {port}: ConnectionRefusedError")


def test_a_command_is_healthy_as_long_as_it_runs():
    assert healthy("tini -- dfs cluster status") == (
        True,
        "the daemon was started without --metrics, so it has no health endpoint",
    )

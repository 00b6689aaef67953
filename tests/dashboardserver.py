"""A real `dfs dashboard` on a `LocalCluster`, and HTTP clients that are logged in to it.

with DashboardServer(cluster) as dashboard:
    wait_until(lambda: dashboard.codes() == {"NODE_DOWN"})
"""

import contextlib
import html
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx

from tests.localcluster import wait_until

TIMEOUT = 120  # seconds


def marked(response, kind):
    """The values of the attribute `data-KIND` on a page, in order."""
    assert response.status_code == 200, response.text
    return [html.unescape(value) for value in re.findall(f'data-{kind}="([^"]*)"', response.text)]


class DashboardServer:
    """Runs for the duration of a `with` block. `http` is logged in as an operator."""

    def __init__(self, cluster, *options, verify=True):
        self.cluster = cluster
        self._options = [*map(str, options)]
        self._verify = verify

    def __enter__(self):
        with contextlib.ExitStack() as self._stack:
            self._log = self._stack.enter_context(tempfile.NamedTemporaryFile())
            command = ["dashboard", "--listen", "0", *self._options]
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dfs.cli.main", *command],
                env=self.cluster.env,
                stdout=self._log,
                stderr=subprocess.STDOUT,
            )
            self._stack.callback(self.stop)
            wait_until(self._first_link, TIMEOUT, self.log)
            link = self._first_link()
            self.url = link.partition("/login")[0]
            self.http = self.client(link)
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        with self._stack:
            status = self.stop()
            assert (status, "Traceback" in self.log()) == (0, False), self.log()

    def stop(self):
        """End the process, and return its exit status."""
        self.process.terminate()
        try:
            return self.process.wait(TIMEOUT)
        finally:
            self.process.kill()

    def log(self):
        """All output of the process."""
        return Path(self._log.name).read_text()

    def link(self, credential=None):
        """A new login link for a user's credential file, or for the operator."""
        chosen = ("--cluster", credential) if credential else ()
        return self.cluster.dfs("dashboard", "login", "--url", self.url, *chosen).stdout.strip()

    def client(self, link=None):
        """An HTTP client with its own cookies. With a link, it is logged in."""
        client = httpx.Client(
            base_url=self.url,
            headers={"Origin": self.url},
            timeout=TIMEOUT,
            limits=httpx.Limits(max_keepalive_connections=0),
            verify=self._verify,
            trust_env=False,
        )
        self._stack.callback(client.close)
        if link:
            response = client.post("/login", data={"token": link})
            assert response.status_code == 303, response.text
        return client

    def codes(self):
        """The set of the codes on the overview, including muted ones."""
        return set(marked(self.http.get("/"), "check"))

    def verdict(self):
        """The verdict on the overview: "OK", "WARNING" or "ERROR"."""
        (verdict,) = marked(self.http.get("/"), "verdict")
        return verdict

    def _first_link(self):
        assert self.process.poll() is None, self.log()
        found = re.search(r"(\S+/login#\w+)\n", self.log())
        return found and found[1]

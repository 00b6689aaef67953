"""A real `dfs dashboard` on a `LocalCluster`, and HTTP clients that are logged in to it.

with DashboardServer(cluster) as dashboard:
    wait_until(lambda: dashboard.codes() == {"NODE_DOWN"})
"""

import html
import re

import httpx

from tests.support.services.servingcommand import TIMEOUT, ServingCommand


def marked(response, kind):
    """The values of the attribute `data-KIND` on a page, in order."""
    assert response.status_code == 200, response.text
    return [html.unescape(value) for value in re.findall(f'data-{kind}="([^"]*)"', response.text)]


class DashboardServer(ServingCommand):
    """Runs for the duration of a `with` block. `http` is logged in as an operator."""

    ANNOUNCEMENT = r"(\S+/login#\w+)\n"

    def __init__(self, cluster, *options, verify=True):
        super().__init__(["dashboard", "--listen", 0, *options], cluster.env)
        self.cluster = cluster
        self._verify = verify

    def _started(self, announced):
        self.url = announced.partition("/login")[0]
        self.http = self.client(announced)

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

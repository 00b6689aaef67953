"""Five real nodes behind a firewall: both sides take writes through gateways, and none is lost."""

import contextlib
import http.client
import json
from base64 import b64encode
from urllib.parse import urlsplit

import pytest

from dfs.client.kv import partition_of_key
from dfs.cluster.map import METADATA, ClusterMap
from tests.support.clusters.netcluster import NetCluster
from tests.support.rig.commands import entered
from tests.support.services.s3gateway import add_user
from tests.support.services.servingcommand import TIMEOUT, ServingCommand
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount

SMALL, LARGE = ["node4", "node5"], ["node1", "node2", "node3"]


class GatewayBesideNode(ServingCommand):
    """A gateway on the loopback interface of a node's namespace."""

    ANNOUNCEMENT = r"The key-value gateway is at (\S+)\n"

    def __init__(self, net, node, user):
        super().__init__(["kv", "serve", "--listen", 0], net.env)
        self.node = node
        self._netns = net.netns(node)
        self._headers = {"Authorization": "Basic " + b64encode(user.encode()).decode()}

    def __enter__(self):
        with entered(self._netns):
            return super().__enter__()

    def _started(self, announced):
        self._port = urlsplit(announced).port

    def call(self, method, key, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT)
        with entered(self._netns), contextlib.closing(connection):
            connection.request(method, f"/v1/keys/{key}", body and json.dumps(body), self._headers)
            response = connection.getresponse()
            return response.status, response.read()

    def write(self, method, key, body=None):
        status, text = self.call(method, key, body)
        assert status in (200, 204), (self.node, key, status, text)

    def read(self, key):
        status, text = self.call("GET", f"{key}?level=all")
        return json.loads(text) if status == 200 else status


def keys_by_reach(net, prefix):
    """Two keys each of which the smaller side has no replica, one replica, and two."""
    current = ClusterMap.decode((net.dir / "map").read_bytes())
    found = {0: [], 1: [], 2: []}
    for key in (f"{prefix}{number}" for number in range(500)):
        replicas = current.read_replicas(METADATA, partition_of_key(key.encode()))
        found[sum(current.node(number).name in SMALL for number in replicas)].append(key)
    assert all(found.values())
    return [key for keys in found.values() for key in keys[:2]]


@pytest.mark.full
def test_both_sides_of_a_firewall_take_writes_through_gateways_and_lose_none(tmp_path):
    with NetCluster(tmp_path, secure=True) as net:
        for name, kind in (("carts", "set"), ("votes", "counter"), ("notes", "lww")):
            net.dfs("kv", "create", f"app/{name}/", "--type", kind, "--level", "one")
        user = ":".join(add_user(net, "app", "--keys", "app/"))
        carts, votes, notes = (keys_by_reach(net, f"app/{x}/") for x in ("carts", "votes", "notes"))
        with (
            GatewayBesideNode(net, "node5", user) as small,
            GatewayBesideNode(net, "node1", user) as large,
        ):
            for gateway in (small, large):
                for key in carts:
                    gateway.write("POST", f"{key}?level=all", {"add": ["before"]})
            for key in notes:
                large.write("PUT", f"{key}?level=all", "before")

            net.network.cut(SMALL, LARGE)
            for gateway in (small, large):  # A repeated addition is harmless.
                for key in carts:
                    wait_until(
                        lambda g=gateway, k=key: g.call("POST", k, {"add": [g.node]})[0] == 204,
                        TIMEOUT,
                        f"{gateway.node} takes a write of {key}",
                    )
                for key in votes:
                    gateway.write("POST", key, {"increment": 1})
                    gateway.write("POST", key, {"increment": 10})
            for key in notes[::2]:
                small.write("PUT", key, "during")
            for key in notes[1::2]:
                small.write("DELETE", key)
            assert small.read(carts[0]) == 503

            net.network.heal()
            expected = {key: ["before", "node1", "node5"] for key in carts}
            expected |= dict.fromkeys(votes, 22) | dict.fromkeys(notes[::2], "during")
            expected |= dict.fromkeys(notes[1::2], 404)

            def found():
                return {key: large.read(key) for key in expected}

            wait_until(lambda: found() == expected, TIMEOUT, lambda: str(found()), interval=1)
        assert net.dfs("hints", "doubtful").stdout == "no doubtful values are kept\n"

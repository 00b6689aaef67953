"""The host `*` in network namespaces with IPv4, IPv6 or both. This file also runs in them."""

import errno
import socket
import subprocess
import sys

import pytest
import trio

from dfs.daemon.listening import listen
from dfs.daemon.metrics import MetricsServer, parse_listen
from dfs.rpc.transport import accept, listening
from dfs.system.network.listen_options import listen_address

NETWORKS = {
    "both": ("echo 1 > /proc/sys/net/ipv6/bindv6only", ["127.0.0.1", "::1"]),
    "ipv4": ("echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6", ["127.0.0.1"]),
    "ipv6": ("ip address del 127.0.0.1/8 dev lo", ["::1"]),
    "kernel-without-ipv6": ("true", ["127.0.0.1"]),
}


@pytest.mark.full
@pytest.mark.needs("CAP_SYS_ADMIN", "CAP_NET_ADMIN")
@pytest.mark.parametrize("network", NETWORKS)
def test_every_listener_accepts_every_family_of_its_network(network):
    script = f'ip link set lo up; {NETWORKS[network][0]}; exec "$@"'
    program = [sys.executable, __file__, network]
    subprocess.run(["unshare", "--net", "sh", "-ec", script, "sh", *program], check=True)


def refuse_ipv6(event, arguments):
    if event == "socket.__new__" and arguments[1] == socket.AF_INET6:
        raise OSError(errno.EAFNOSUPPORT, "no IPv6")


async def connect_to_listeners(hosts):
    async with trio.open_nursery() as nursery:
        await nursery.start(MetricsServer(print, str).run, *parse_listen("*:9100"))
        _gateway = await listen("the gateway", *listen_address("*:9000"))
        with listening("tcp://*:7401") as (rpc, _):
            for host in hosts:
                for port in (7401, 9000, 9100):
                    socket.create_connection((host, port)).close()
                _, peer = await accept(rpc)
                assert peer.rpartition(":")[0] == host
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    if sys.argv[1] == "kernel-without-ipv6":
        sys.addaudithook(refuse_ipv6)
    trio.run(connect_to_listeners, NETWORKS[sys.argv[1]][1])

"""The real endpoint on a link that a real kernel limits. This file also runs in that namespace."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio

from dfs.auth.authority import CertificateAuthority
from dfs.testing.contracts.slow_link import RATE, SlowLinkContract
from tests.unit.rpc.support import ID, make_credential, real_world

HOST = "10.0.0.1"
PORTS = "/proc/sys/net/ipv4/ip_local_port_range"
SET_UP = f"""
ip link set lo mtu 1500 up
ip address add {HOST}/32 dev lo
tc qdisc add dev lo root tbf rate {RATE}bps burst 16000 latency 100ms
echo 4096 16384 262144 > /proc/sys/net/ipv4/tcp_wmem
echo 30000 39999 > {PORTS}
exec "$@"
"""
DROP = f"""
echo 40000 49999 > {PORTS}
iptables -A INPUT -p tcp --sport 30000:39999 -j DROP
iptables -A INPUT -p tcp --dport 30000:39999 -j DROP
"""


class RealLink(SlowLinkContract):
    def __init__(self, folder):
        authority = CertificateAuthority.create(ID)
        self.credentials = {n: make_credential(authority, folder / n) for n in ("client", "server")}

    def world(self):
        return real_world(f"tcp://{HOST}:7401", "", self.credentials)

    def drop_connections(self):
        subprocess.run(["sh", "-ec", DROP], check=True)


@pytest.mark.full
@pytest.mark.needs("CAP_SYS_ADMIN", "CAP_NET_ADMIN", "tc", "iptables")
def test_the_real_endpoint_keeps_the_contract_of_slow_links(tmp_path):
    program = [sys.executable, "-m", "tests.integration.rig.test_slow_rpc", tmp_path]
    command = ["unshare", "--net", "sh", "-ec", SET_UP, "sh", *program]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])


if __name__ == "__main__":
    link = RealLink(Path(sys.argv[1]))
    for name in vars(SlowLinkContract):
        if name.startswith("test_"):
            print(name, flush=True)
            trio.run(getattr(link, name))

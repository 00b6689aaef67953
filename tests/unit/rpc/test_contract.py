"""The simulator and the real endpoint keep the same contract."""

import random
from contextlib import asynccontextmanager

import pytest

from dfs.auth.authority import CertificateAuthority
from dfs.base.clock import SystemClock
from dfs.system.scheduling.poller import current_poller
from dfs.testing.contracts.rpc import EndpointPair, RpcContract
from dfs.testing.simulator.network import SimNetwork
from tests.unit.rpc.support import make_credential, real_world


class TestSimEndpoint(RpcContract):
    @asynccontextmanager
    async def world(self):
        async with SimNetwork(random.Random(3), SystemClock()) as network:
            yield EndpointPair(
                network.endpoint("client"),
                network.endpoint("server"),
                "tcp://server:1",
                "tcp://nowhere:1",
            )


@pytest.mark.realtime
class TestTcp(RpcContract):
    def world(self):
        return real_world("tcp://127.0.0.1:0", "tcp://127.0.0.1:1")


@pytest.mark.realtime
class TestUnix(RpcContract):
    @pytest.fixture(autouse=True)
    def _folder(self, tmp_path):
        self.folder = tmp_path

    def world(self):
        return real_world(f"unix://{self.folder}/socket", f"unix://{self.folder}/absent")


@pytest.mark.realtime
class TestTls(RpcContract):
    @pytest.fixture(autouse=True)
    def _credentials(self, tmp_path, elsewhere):
        authority = CertificateAuthority.create(b"c" * 16)
        self.credentials = {
            name: make_credential(authority, tmp_path / name) for name in ("client", "server")
        }

    def world(self):
        return real_world("tcp://127.0.0.1:0", "tcp://127.0.0.1:1", self.credentials)


class Led:
    """As in daemons and mounts, the waiting task serves the other connections."""

    @asynccontextmanager
    async def world(self):
        await current_poller().enable()
        async with super().world() as world:
            yield world


class TestTcpLed(Led, TestTcp):
    pass


class TestTlsLed(Led, TestTls):
    pass

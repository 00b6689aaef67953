"""`dfs cluster secure` names each obstacle, and resumes once it is removed."""

import pytest

from dfs.admin.access import securing
from dfs.auth.authority import FILE, CertificateAuthority, new_key
from dfs.errors import AlreadyExists, ConfigError, DfsError, Unreachable
from tests.support.clusters.fakecluster import FakeCluster


class Cluster(FakeCluster):
    """Daemons on three machines; `given` has the certificates of those that were given some."""

    def __init__(self):
        super().__init__(3)
        self.given, self.kept, self.strict = {}, {}, set()
        self.dies = ""  # the daemon that exits when it receives its certificate

    def do_node_status(self, address, _args):
        lenient = address not in self.strict if address in self.given else None
        return ({"lenient": lenient, "unhealthy": ""},)

    def do_auth_authority(self, address, _args):
        pem = self.kept.get(address)
        return (CertificateAuthority(pem).certificate if pem else b"",)

    def do_auth_key(self, address, _args):
        if address in self.given:
            raise AlreadyExists("this daemon has a credential")
        return (new_key()[1],)

    def do_auth_adopt(self, address, args):
        if address == self.dies:
            raise Unreachable(f"{address}: connection refused")
        self.given[address] = args[0]
        return ()

    def do_auth_keep(self, address, args):
        self.kept[address] = args[0]
        return ()

    def do_auth_plain(self, _address, _args):
        return ((),)

    def do_auth_strict(self, address, _args):
        self.strict.add(address)
        return ()


@pytest.fixture
def cluster(monkeypatch):
    made = Cluster()
    made.patch(monkeypatch, "dfs.admin.access.securing")
    monkeypatch.setattr(securing, "is_local", lambda _address: False)
    return made


async def test_a_node_that_is_down_is_named_and_the_next_attempt_resumes(cluster, tmp_path):
    file = tmp_path / "cluster.json"
    away = cluster.address("node2")
    cluster.down.add(away)
    for _ in range(2):
        with pytest.raises(DfsError, match=r"node2 metadata.*start it, then repeat") as caught:
            await securing.begin(file)
        assert away in str(caught.value)
    cluster.down.clear()
    with pytest.raises(ConfigError, match=r"have no credential yet.*`dfs cluster secure`"):
        await securing.finish(file)
    await securing.begin(file)
    assert len(cluster.given) == 6
    assert len({pem.split(b"-----BEGIN")[2] for pem in cluster.given.values()}) == 1
    assert not (tmp_path / FILE).exists()
    cluster.down.add(away)
    with pytest.raises(DfsError, match=r"node2 metadata.*start it, then repeat"):
        await securing.finish(file)
    cluster.down.clear()
    await securing.finish(file)
    assert len(cluster.strict) == 6


async def test_resuming_on_another_machine_creates_no_second_ca(cluster, tmp_path):
    cluster.dies = cluster.map.nodes[-1].chunk_addr
    with pytest.raises(DfsError, match="repeat"):
        await securing.begin(tmp_path / "cluster.json")
    cluster.dies = ""
    (tmp_path / "other").mkdir()
    with pytest.raises(ConfigError, match=rf"started with another cluster file.*{FILE}"):
        await securing.begin(tmp_path / "other" / "cluster.json")
    await securing.begin(tmp_path / "cluster.json")
    assert len(cluster.given) == 6

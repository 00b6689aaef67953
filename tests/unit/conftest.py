from urllib.parse import quote

import pytest

from dfs.auth.authority import CertificateAuthority
from tests.unit.rpc.support import ID, make_credential


@pytest.fixture
def elsewhere(monkeypatch):
    """Loopback addresses seem to be those of other machines."""
    monkeypatch.setattr("dfs.rpc.client.is_local", lambda _address: False)
    monkeypatch.setattr("dfs.rpc.server.is_loopback", lambda _sock: False)


@pytest.fixture(scope="module")
def authority():
    return CertificateAuthority.create(ID)


@pytest.fixture
def credential(authority, tmp_path):
    """Return a function that creates a credential from a kind and a name."""
    return lambda kind, name: make_credential(
        authority, tmp_path / quote(f"{kind}-{name}", ""), kind, name
    )

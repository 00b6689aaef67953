"""Files and variables are read the same however an editor, a shell or a form has left them."""

import json
import os
import textwrap

import pytest

from dfs.admin.access.invitations import Invitation
from dfs.auth import authority
from dfs.auth.authority import CertificateAuthority
from dfs.client.connect import ClusterRef
from dfs.errors import ConfigError
from dfs.system import configfile, usertext
from tests.unit.rpc.support import ID, make_credential

SAVED = {
    "byte-order mark": lambda text: ("\ufeff" + text).encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "trailing blanks": lambda text: text.replace("\n", "  \n").encode(),
    "no last line end": lambda text: text.rstrip().encode(),
    "indented": lambda text: textwrap.indent(text, "  ").encode(),
}
PASTED = SAVED | {"one line": lambda text: text.replace("\n", " ").encode()}
CLUSTER = json.dumps({"format": 1, "cluster_id": ID.hex(), "seeds": ["tcp://127.0.0.1:1"]}) + "\n"


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_the_configuration_file(save, tmp_path):
    (path := tmp_path / "dfs.toml").write_bytes(save("[mount]\nxattrs = true\n"))
    file = configfile.read(path)
    assert file.table("mount") == {"xattrs": True}
    assert "line 2" in file.location("mount", "xattrs")


@pytest.mark.parametrize("save", PASTED.values(), ids=PASTED)
def test_cluster_files_and_credentials(save, tmp_path, monkeypatch):
    monkeypatch.delenv("DFS_CREDENTIAL", raising=False)
    issuer = CertificateAuthority.create(ID)
    pem = make_credential(issuer, tmp_path / "made.pem").path.read_text()
    (cluster := tmp_path / "cluster.json").write_bytes(save(CLUSTER))
    (tmp_path / "credential.pem").write_bytes(save(pem))
    (tmp_path / "alice.dfs").write_bytes(save(CLUSTER + pem))
    (tmp_path / "secret").write_bytes(usertext.with_cluster(save(pem), cluster))
    for name in ("cluster.json", "alice.dfs", "secret"):
        ref = ClusterRef.load(tmp_path / name)
        assert ref.cluster_id == ID
        assert usertext.read_pem(ref.credential.path).decode() == pem
    (tmp_path / "authority.pem").write_bytes(save(issuer.pem.decode()))
    assert authority.read(tmp_path / "authority.pem").pem == issuer.pem


def test_a_code_page_is_not_guessed():
    with pytest.raises(ConfigError, match=r"notes, line 2: .* save the file as UTF-8"):
        usertext.decode("a\nö".encode("cp1252"), "notes")


def test_variables_are_trimmed_unless_they_name_a_file(monkeypatch, tmp_path):
    (odd := tmp_path / "key ").touch()
    given = {"DFS_LOG": "\ufeffdebug \r", "DFS_KEY_FILE": str(odd), "OTHER": " a "}
    monkeypatch.setattr(os, "environ", dict(given))
    usertext.trim_environment()
    assert given | {"DFS_LOG": "debug"} == os.environ


@pytest.mark.parametrize("pasted", ["\ufeff{}\r\n", '"{}"', "“{}”", "<{}>", "{}\u200b"])
def test_invitations(pasted):
    invitation = Invitation("tcp://10.0.0.1:7401", ID, bytes(16), bytes(range(16)))
    assert Invitation.read(pasted.format(invitation)) == invitation

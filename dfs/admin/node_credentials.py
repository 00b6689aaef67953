"""What a cluster directory has of credentials: the papers of its nodes, and its operator's."""

import os
from pathlib import Path
from typing import NamedTuple

from dfs.admin.sharedfile import replace_file
from dfs.auth import authority
from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import FILE, NODE, OPERATOR, PeerIdentity
from dfs.cluster.map import FIRST_OPERATOR, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import DIRECTORIES, MARKER


class NodeCredentials(NamedTuple):
    """What a node is given: file contents."""

    credential: bytes
    authority: bytes  # of a node that is to hold metadata, else b""


def issue(authority: CertificateAuthority, node: ClusterNode) -> NodeCredentials:
    """The papers of a node."""
    credential = authority.credential(PeerIdentity(NODE, node.node_id.hex()).uri())
    return NodeCredentials(credential, authority.pem if node.metadata_addr else b"")


def issue_all(directory: Path, cluster: ClusterMap) -> None:
    """Make a new cluster's authority, and with it the papers of all nodes and of the operator.

    Where nodes have no data directories in `directory` yet, the authority is kept there as well, to
    make the first of them (`dfs node format --authority`); it invites the others.
    """
    made = CertificateAuthority.create(cluster.cluster_id)
    for node in cluster.nodes:
        store(directory / node.name, issue(made, node))
    if any(read(directory / node.name) is None for node in cluster.nodes):
        replace_file(directory / authority.FILE, made.pem, secret=True)
    replace_file(directory / FILE, made.credential(operator(cluster).uri()), secret=True)


def operator(cluster: ClusterMap) -> PeerIdentity:
    """As whom the map lets an operator in."""
    good = min(cluster.operators)
    return PeerIdentity(OPERATOR, "" if good == FIRST_OPERATOR else good.hex())


def subject_of(papers: NodeCredentials) -> PeerIdentity:
    """Whom papers are made out to."""
    from cryptography import x509

    certificate = x509.load_pem_x509_certificate(papers.credential)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return PeerIdentity.of({"subjectAltName": tuple(("URI", uri) for uri in uris)})


def store(directory: Path, papers: NodeCredentials) -> None:
    """Put papers into the data directories of a node, for whoever they belong to."""
    for role in ROLES:
        data = directory / DIRECTORIES[role]
        if (data / MARKER).exists():
            store_role(data, role, papers)


def store_role(data: Path, role: str, papers: NodeCredentials) -> None:
    """Likewise, for one of its daemons.

    One that has a credential of this authority keeps it: with another it would start again.
    """
    own = data / FILE
    if not own.exists() or _authority(own.read_bytes()) != _authority(papers.credential):
        _write(own, papers.credential)
    if role == METADATA and papers.authority:
        _write(data / authority.FILE, papers.authority)


def _authority(credential: bytes) -> bytes:
    """Its certificate, which is the last one."""
    return credential.rpartition(b"-----BEGIN")[2]


def read(directory: Path) -> NodeCredentials | None:
    """The papers of a node that has some."""
    for role in ROLES:
        data = directory / DIRECTORIES[role]
        if (data / FILE).exists():
            key = data / authority.FILE
            return NodeCredentials(
                (data / FILE).read_bytes(), key.read_bytes() if key.exists() else b""
            )
    return None


def _write(path: Path, content: bytes) -> None:
    owner = path.parent.stat()
    replace_file(path, content, secret=True)
    if os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid)

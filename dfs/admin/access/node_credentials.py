"""Issues, stores and reads the credential files of nodes and of the operator."""

import os
import tempfile
from pathlib import Path
from typing import NamedTuple

from dfs.auth import authority
from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import FILE, NODE, OPERATOR, Credential, PeerIdentity
from dfs.cluster.map import FIRST_OPERATOR, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import DIRECTORIES, MARKER
from dfs.disk.sharedfile import replace_file
from dfs.system import inputs
from dfs.system.durable import errors_named
from dfs.system.vfs import pathcheck


class NodeCredentials(NamedTuple):
    """The contents of a node's credential files."""

    credential: bytes
    authority: bytes  # the CA's key and certificate for a metadata node, else b""


def issue(authority: CertificateAuthority, node: ClusterNode) -> NodeCredentials:
    """Issue the credentials of a node."""
    credential = authority.credential(PeerIdentity(NODE, node.node_id.hex()).uri())
    return NodeCredentials(credential, authority.pem if node.metadata_addr else b"")


def for_requests(issued: NodeCredentials) -> Credential:
    """Load a credential that is not stored yet. It works only for outgoing connections."""
    with tempfile.NamedTemporaryFile(prefix="dfs-", buffering=0) as file:
        with errors_named(file.name):
            file.write(issued.credential)
        return Credential(Path(file.name))


def issue_all(directory: Path, cluster: ClusterMap) -> None:
    """Create a new cluster's CA, and issue credentials for all nodes and the operator.

    If some nodes have no data directories here, the CA is also saved in `directory`. It is needed
    to format the first of them (`dfs node format --authority`), which then invites the others.
    """
    made = CertificateAuthority.create(cluster.cluster_id)
    for node in cluster.nodes:
        store(directory / node.name, issue(made, node))
    if any(read(directory / node.name) is None for node in cluster.nodes):
        replace_file(directory / authority.FILE, made.pem, secret=True)
    replace_file(directory / FILE, made.credential(operator(cluster).uri()), secret=True)


def operator(cluster: ClusterMap) -> PeerIdentity:
    """Return an operator identity that the map accepts."""
    good = min(cluster.operators)
    return PeerIdentity(OPERATOR, "" if good == FIRST_OPERATOR else good.hex())


def subject_of(papers: NodeCredentials) -> PeerIdentity:
    """Return the identity in the certificate."""
    from cryptography import x509

    certificate = x509.load_pem_x509_certificate(papers.credential)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return PeerIdentity.of({"subjectAltName": tuple(("URI", uri) for uri in uris)})


def store(directory: Path, papers: NodeCredentials) -> None:
    """Write credentials into a node's data directories, owned by the directories' user."""
    for role in ROLES:
        data = directory / DIRECTORIES[role]
        if pathcheck.exists(data / MARKER):
            store_role(data, role, papers)


def store_role(data: Path, role: str, papers: NodeCredentials) -> None:
    """Write credentials into one daemon's data directory.

    An existing credential from the same CA is kept, because a new one would restart the daemon.
    """
    own = data / FILE
    if not pathcheck.exists(own) or _authority(_read(own)) != _authority(papers.credential):
        _write(own, papers.credential)
    if role == METADATA and papers.authority:
        _write(data / authority.FILE, papers.authority)


def _read(path: Path) -> bytes:
    return inputs.read_file(path, inputs.PEM_FILE)


def _authority(credential: bytes) -> bytes:
    """Return the CA's certificate, which is the last one in a credential."""
    return credential.rpartition(b"-----BEGIN")[2]


def read(directory: Path) -> NodeCredentials | None:
    """Read a node's credentials, or return None if it has none."""
    for role in ROLES:
        data = directory / DIRECTORIES[role]
        if pathcheck.exists(data / FILE):
            key = data / authority.FILE
            return NodeCredentials(_read(data / FILE), _read(key) if pathcheck.exists(key) else b"")
    return None


def _write(path: Path, content: bytes) -> None:
    owner = path.parent.stat()
    replace_file(path, content, secret=True)
    if os.geteuid() == 0:
        os.chown(path, owner.st_uid, owner.st_gid)

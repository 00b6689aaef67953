"""The cluster's identity: its certificate authority, operator credential and first map."""

import json
import secrets
import tempfile
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from dfs.admin.access.node_credentials import operator
from dfs.auth.authority import FILE as AUTHORITY
from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import FILE as CREDENTIAL
from dfs.client.connect import CLUSTER_ID_SIZE, FILE_FORMAT
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.kubernetes.api import LABELS, KubernetesApi, collection

Files = dict[str, bytes]
MAP, CLUSTER_FILE = "map", "cluster.json"
RESTORE = 'see "Restoring the identity" in docs/kubernetes.md'
_CLUSTER_ID = "cluster-id"
_Kind = Literal["secrets", "configmaps"]
_BINARY_FIELD: dict[_Kind, Literal["data", "binaryData"]] = {
    "secrets": "data",
    "configmaps": "binaryData",
}


@contextmanager
def cluster_file_of(identity: Files) -> Iterator[Path]:
    """Write an identity to a temporary directory, and yield its cluster file."""
    with tempfile.TemporaryDirectory(prefix="dfs-") as directory:
        for name, content in identity.items():
            replace_file(Path(directory, name), content, secret=True)
        yield Path(directory, CLUSTER_FILE)


class IdentityStore:
    """Reads and creates the objects that hold the identity. It never changes or deletes one."""

    def __init__(self, api: KubernetesApi, namespace: str, existing_secret: str = "") -> None:
        self._api = api
        self._namespace = namespace
        self._existing = existing_secret

    def load(self) -> Files | None:
        """Return the files, or None if they are still to be created. Raises `ConfigError`."""
        if self._existing:
            return self._require(
                "secrets", self._existing, MAP, CLUSTER_FILE, CREDENTIAL, AUTHORITY
            )
        if self._read("configmaps", "dfs-cluster") is None:
            return None
        return (
            self._require("configmaps", "dfs-cluster", MAP, CLUSTER_FILE)
            | self._require("secrets", "dfs-credential", CREDENTIAL)
            | self._require("secrets", "dfs-authority", AUTHORITY)
        )

    def create(self, members: Sequence[ClusterNode], seeds: Sequence[str]) -> None:
        """Create the objects that are missing. Raises `WriteConflict` or `ConfigError`.

        Everything derives from the stored authority, so any controller can finish the work of
        another. The ConfigMap is the commit point, because no pod starts without it.
        """
        root = self._ensure("secrets", "dfs-authority", _new_authority)
        if _CLUSTER_ID not in root:
            raise ConfigError(
                "the Secret dfs-authority belongs to an earlier cluster whose ConfigMap"
                f" dfs-cluster is missing: {RESTORE}"
            )
        cluster_id = root[_CLUSTER_ID].decode()
        first = ClusterMap.create(bytes.fromhex(cluster_id), members, grow=True)
        authority = CertificateAuthority(root[AUTHORITY])
        issued = {CREDENTIAL: authority.credential(operator(first).uri())}
        stored = self._ensure("secrets", "dfs-credential", lambda: issued)
        if authority.certificate not in stored.get(CREDENTIAL, b""):
            raise ConfigError(f"the Secret dfs-credential belongs to an earlier cluster: {RESTORE}")
        reference = {"format": FILE_FORMAT, "cluster_id": cluster_id, "seeds": seeds}
        files = {MAP: first.encode(), CLUSTER_FILE: json.dumps(reference).encode() + b"\n"}
        self._ensure("configmaps", "dfs-cluster", lambda: files)

    def ensure_metrics_token(self) -> None:
        """Create the token with which Prometheus scrapes the dashboard, unless it exists."""
        self._ensure("secrets", "dfs-metrics", lambda: {"token": secrets.token_hex(24).encode()})

    def _read(self, kind: _Kind, name: str) -> Files | None:
        found = self._api.get(collection(self._namespace, kind).member(name))
        if found is None:
            return None
        text = found.get("data", {}) if kind == "configmaps" else {}
        binary = found.get(_BINARY_FIELD[kind], {})
        return {k: v.encode() for k, v in text.items()} | {k: b64decode(binary[k]) for k in binary}

    def _require(self, kind: _Kind, name: str, *keys: str) -> Files:
        files = self._read(kind, name)
        if files is None:
            raise ConfigError(f"the namespace {self._namespace} has no {kind}/{name}: {RESTORE}")
        if missing := [key for key in keys if not files.get(key)]:
            raise ConfigError(f"{kind}/{name} lacks {', '.join(missing)}: {RESTORE}")
        return {key: files[key] for key in keys}

    def _ensure(self, kind: _Kind, name: str, make: Callable[[], Files]) -> Files:
        files = self._read(kind, name)
        if files is None:
            files = make()
            encoded = {key: b64encode(content).decode() for key, content in files.items()}
            resource = {"metadata": {"name": name, "labels": LABELS}, _BINARY_FIELD[kind]: encoded}
            self._api.create(collection(self._namespace, kind), resource)
        return files


def _new_authority() -> Files:
    cluster_id = secrets.token_bytes(CLUSTER_ID_SIZE)
    pem = CertificateAuthority.create(cluster_id).pem
    return {AUTHORITY: pem, _CLUSTER_ID: cluster_id.hex().encode()}

"""The five requests that the controllers send to the Kubernetes API server.

They use `http.client`, because so few do not justify adding the generated Kubernetes client to the
image.
"""

import contextlib
import json
import os
import ssl
from collections.abc import Iterator
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlencode

from dfs.errors import ConfigError, Unreachable

Resource = dict[str, Any]
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
LABELS = {"app.kubernetes.io/part-of": "dfs"}
TIMEOUT = 20.0  # seconds
PAGE = 100  # objects in one reply


class WriteConflict(Exception):
    """Another writer created or changed the object first."""


class KubernetesApi(Protocol):
    """Objects by their URL paths. Every method can raise `DfsError`."""

    def get(self, path: str) -> Resource | None:
        """Return an object, or None if it does not exist."""

    def items(self, path: str, selector: str = "", *, field: str = "") -> Iterator[Resource]:
        """Yield the objects of a collection. Each filter is `KEY=VALUE`, for a label or a field."""

    def create(self, path: str, resource: Resource) -> None:
        """Add an object to a collection. Raises `WriteConflict` if its name is taken."""

    def patch(self, path: str, seen: Resource, changes: Resource) -> None:
        """Apply a merge patch. Raises `WriteConflict` if the object is no longer as `seen`."""

    def delete(self, path: str, uid: str, *, force: bool) -> None:
        """Delete an object, unless it is gone or replaced. `force` omits its grace period."""


def collection(namespace: str, kind: str) -> str:
    """Return the path of a namespace's objects of one kind, such as `secrets`."""
    group = {"statefulsets": "apis/apps", "poddisruptionbudgets": "apis/policy"}.get(kind, "api")
    return f"/{group}/v1/namespaces/{namespace}/{kind}"


class ApiServerClient:
    """A `KubernetesApi` over HTTPS that authenticates with the files of a service account."""

    def __init__(self, host: str, port: int, account: Path) -> None:
        self._host = host
        self._port = port
        self._account = account

    @classmethod
    def in_pod(cls) -> "ApiServerClient":
        """Use the API server of this pod. Raises `ConfigError` outside Kubernetes."""
        host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
        port = os.environ.get("KUBERNETES_SERVICE_PORT", "")
        if not host or not port.isdecimal():
            raise ConfigError(
                "KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT name no API server: this"
                " command runs in a pod of the Helm chart (docs/kubernetes.md)"
            )
        return cls(host, int(port), ACCOUNT)

    def get(self, path: str) -> Resource | None:
        """See `KubernetesApi`."""
        return self._request("GET", path, optional=True) or None

    def items(self, path: str, selector: str = "", *, field: str = "") -> Iterator[Resource]:
        """See `KubernetesApi`."""
        query = {"labelSelector": selector, "fieldSelector": field, "limit": PAGE}
        while True:
            page = self._request("GET", f"{path}?{urlencode(query)}")
            yield from page["items"]
            if not (position := page["metadata"].get("continue")):
                return
            query["continue"] = position

    def create(self, path: str, resource: Resource) -> None:
        """See `KubernetesApi`."""
        self._request("POST", path, resource)

    def patch(self, path: str, seen: Resource, changes: Resource) -> None:
        """See `KubernetesApi`."""
        version = {"resourceVersion": seen["metadata"]["resourceVersion"]}
        self._request("PATCH", path, changes | {"metadata": version})

    def delete(self, path: str, uid: str, *, force: bool) -> None:
        """See `KubernetesApi`."""
        options: Resource = {"preconditions": {"uid": uid}}
        if force:
            options["gracePeriodSeconds"] = 0
        with contextlib.suppress(WriteConflict):  # The name belongs to a successor.
            self._request("DELETE", path, options, optional=True)

    def _request(
        self, method: str, path: str, body: Resource | None = None, *, optional: bool = False
    ) -> Resource:
        try:
            status, reply = self._exchange(method, path, body)
        except (OSError, HTTPException, ValueError) as e:
            raise Unreachable(
                f"{method} {path} got no valid reply from the Kubernetes API server at"
                f" {self._host}:{self._port} ({e}): check that this pod can reach it"
            ) from e
        if status == HTTPStatus.NOT_FOUND and optional:
            return {}
        if status == HTTPStatus.CONFLICT:
            raise WriteConflict(f"another writer changed {path} first")
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise ConfigError(
                f"Kubernetes refused {method} {path} with status {status}: {reply.get('message')}"
            )
        return reply

    def _exchange(self, method: str, path: str, body: Resource | None) -> tuple[int, Resource]:
        # Kubelet rotates both files, so they are read for every request.
        tls = ssl.create_default_context(cafile=self._account / "ca.crt")
        headers = {
            "Authorization": f"Bearer {(self._account / 'token').read_text().strip()}",
            "Content-Type": f"application/{'merge-patch+' if method == 'PATCH' else ''}json",
            "User-Agent": "dfs",
        }
        connection = HTTPSConnection(self._host, self._port, timeout=TIMEOUT, context=tls)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            with connection.getresponse() as response:
                return response.status, json.load(response)
        finally:
            connection.close()

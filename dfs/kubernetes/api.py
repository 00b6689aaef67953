"""The few requests that the controllers send to the Kubernetes API server.

They use `http.client`, because so few do not justify adding the generated Kubernetes client to the
image.
"""

import contextlib
import json
import os
import ssl
import time
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, Literal, Protocol, overload
from urllib.parse import urlencode

from dfs.errors import Busy, ConfigError, Unreachable
from dfs.kubernetes.resources import (
    BudgetResource,
    ClaimResource,
    DataResource,
    EventResource,
    KubernetesObject,
    NodeResource,
    PodResource,
    ResourceChange,
    StatefulSetResource,
)

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
LABELS = {"app.kubernetes.io/part-of": "dfs"}
TIMEOUT = 20.0  # seconds
MAX_RETRY_AFTER = 300  # seconds
PAGE = 100  # objects in one reply


class ApiPath[ResourceT: KubernetesObject](str):
    """The URL path of a collection or an object, with the type of what it holds."""

    __slots__ = ()

    def member(self, name: str) -> ApiPath[ResourceT]:
        """Return the path of one object of this collection."""
        return ApiPath(f"{self}/{name}")


NODES: ApiPath[NodeResource] = ApiPath("/api/v1/nodes")
PODS: ApiPath[PodResource] = ApiPath("/api/v1/pods")  # of all namespaces


class WriteConflict(Exception):
    """Another writer created or changed the object first."""


class KubernetesApi(Protocol):
    """Objects by their URL paths. Every method can raise `DfsError`."""

    def get[ResourceT: KubernetesObject](self, path: ApiPath[ResourceT]) -> ResourceT | None:
        """Return an object, or None if it does not exist."""

    def items[ResourceT: KubernetesObject](
        self, path: ApiPath[ResourceT], selector: str = "", *, field: str = ""
    ) -> Iterator[ResourceT]:
        """Yield the objects of a collection. Each filter is `KEY=VALUE`, for a label or a field."""

    def version(self, path: str) -> str:
        """Return the current version of a collection. The read is consistent, and cheap."""

    def watch[ResourceT: KubernetesObject](
        self, path: ApiPath[ResourceT], version: str, seconds: int
    ) -> Iterator[ResourceChange[ResourceT]]:
        """Yield the events of a collection after `version`, for at most this long."""

    def create(self, path: str, resource: Mapping[str, object]) -> None:
        """Add an object to a collection. Raises `WriteConflict` if its name is taken."""

    def patch(self, path: str, seen: KubernetesObject, changes: Mapping[str, object]) -> None:
        """Apply a merge patch. Raises `WriteConflict` if the object is no longer as `seen`."""

    def delete(self, path: str, uid: str, *, force: bool) -> None:
        """Delete an object, unless it is gone or replaced. `force` omits its grace period."""


@overload
def collection(namespace: str, kind: Literal["configmaps", "secrets"]) -> ApiPath[DataResource]: ...
@overload
def collection(namespace: str, kind: Literal["events"]) -> ApiPath[EventResource]: ...
@overload
def collection(
    namespace: str, kind: Literal["persistentvolumeclaims"]
) -> ApiPath[ClaimResource]: ...
@overload
def collection(
    namespace: str, kind: Literal["poddisruptionbudgets"]
) -> ApiPath[BudgetResource]: ...
@overload
def collection(namespace: str, kind: Literal["pods"]) -> ApiPath[PodResource]: ...
@overload
def collection(namespace: str, kind: Literal["statefulsets"]) -> ApiPath[StatefulSetResource]: ...
def collection(namespace: str, kind: str) -> str:
    """Return the path of a namespace's objects of one kind, such as `secrets`."""
    group = {"statefulsets": "apis/apps", "poddisruptionbudgets": "apis/policy"}.get(kind, "api")
    return ApiPath(f"/{group}/v1/namespaces/{namespace}/{kind}")


class ApiServerClient:
    """A `KubernetesApi` over HTTPS that authenticates with the files of a service account."""

    def __init__(self, host: str, port: int, account: Path) -> None:
        self._host = host
        self._port = port
        self._account = account
        self._not_before = 0.0  # on the monotonic clock, as `Retry-After` has asked

    @classmethod
    def in_pod(cls) -> ApiServerClient:
        """Use the API server of this pod. Raises `ConfigError` outside Kubernetes."""
        host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
        port = os.environ.get("KUBERNETES_SERVICE_PORT", "")
        if not host or not port.isdecimal():
            raise ConfigError(
                "KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT name no API server: this"
                " command runs in a pod of the Helm chart (docs/kubernetes.md)"
            )
        return cls(host, int(port), ACCOUNT)

    def get[ResourceT: KubernetesObject](self, path: ApiPath[ResourceT]) -> ResourceT | None:
        """See `KubernetesApi`."""
        return self._request("GET", path, optional=True) or None

    def items[ResourceT: KubernetesObject](
        self, path: ApiPath[ResourceT], selector: str = "", *, field: str = ""
    ) -> Iterator[ResourceT]:
        """See `KubernetesApi`."""
        query = {"labelSelector": selector, "fieldSelector": field, "limit": PAGE}
        while True:
            page = self._request("GET", f"{path}?{urlencode(query)}")
            yield from page["items"]
            if not (position := page["metadata"].get("continue")):
                return
            query["continue"] = position

    def version(self, path: str) -> str:
        """See `KubernetesApi`."""
        query = {"fieldSelector": "metadata.name=no-such-object", "limit": 1}
        page = self._request("GET", f"{path}?{urlencode(query)}")
        return str(page["metadata"].get("resourceVersion", ""))

    def watch[ResourceT: KubernetesObject](
        self, path: ApiPath[ResourceT], version: str, seconds: int
    ) -> Iterator[ResourceChange[ResourceT]]:
        """See `KubernetesApi`."""
        query = {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": version,
            "timeoutSeconds": seconds,
        }
        with self._response("GET", f"{path}?{urlencode(query)}") as response:
            if response.status != HTTPStatus.OK:
                raise _refusal("WATCH", path, response.status, json.load(response))
            yield from map(json.loads, response)

    def create(self, path: str, resource: Mapping[str, object]) -> None:
        """See `KubernetesApi`."""
        self._request("POST", path, resource)

    def patch(self, path: str, seen: KubernetesObject, changes: Mapping[str, object]) -> None:
        """See `KubernetesApi`."""
        version = {"resourceVersion": seen["metadata"]["resourceVersion"]}
        self._request("PATCH", path, {**changes, "metadata": version})

    def delete(self, path: str, uid: str, *, force: bool) -> None:
        """See `KubernetesApi`."""
        options: dict[str, object] = {"preconditions": {"uid": uid}}
        if force:
            options["gracePeriodSeconds"] = 0
        with contextlib.suppress(WriteConflict):  # The name belongs to a successor.
            self._request("DELETE", path, options, optional=True)

    def _request(
        self,
        method: str,
        path: str,
        body: Mapping[str, object] | None = None,
        *,
        optional: bool = False,
    ) -> Any:
        """Return the decoded reply, to which the public methods give the type of their path."""
        with self._response(method, path, body) as response:
            status = response.status
            reply = json.load(response)
        if status == HTTPStatus.NOT_FOUND and optional:
            return {}
        if status == HTTPStatus.CONFLICT:
            raise WriteConflict(f"another writer changed {path} first")
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            raise _refusal(method, path, status, reply)
        return reply

    @contextlib.contextmanager
    def _response(
        self, method: str, path: str, body: Mapping[str, object] | None = None
    ) -> Iterator[HTTPResponse]:
        """Send a request when the server allows it. `Retry-After` delays all requests."""
        deadline = time.monotonic() + TIMEOUT
        try:
            while self._not_before < deadline:
                time.sleep(max(0, self._not_before - time.monotonic()))
                with self._exchange(method, path, body) as response:
                    if not (seconds := _retry_after(response)):
                        yield response
                        return
                self._not_before = time.monotonic() + seconds
        except (OSError, HTTPException, ValueError) as e:
            raise Unreachable(
                f"{method} {path} got no valid reply from the Kubernetes API server at"
                f" {self._host}:{self._port} ({e}): check that this pod can reach it"
            ) from e
        raise Busy(f"the Kubernetes API server is overloaded, and asks to delay {method} {path}")

    @contextlib.contextmanager
    def _exchange(
        self, method: str, path: str, body: Mapping[str, object] | None
    ) -> Iterator[HTTPResponse]:
        # Kubelet rotates both files, so they are read for every request.
        tls = ssl.create_default_context(cafile=self._account / "ca.crt")
        # The certificates of old clusters lack extensions, which kubectl does not require either.
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        headers = {
            "Authorization": f"Bearer {(self._account / 'token').read_text().strip()}",
            "Content-Type": f"application/{'merge-patch+' if method == 'PATCH' else ''}json",
            "User-Agent": "dfs",
        }
        connection = HTTPSConnection(self._host, self._port, timeout=TIMEOUT, context=tls)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            with connection.getresponse() as response:
                yield response
        finally:
            connection.close()


def _retry_after(response: HTTPResponse) -> int:
    """Return the seconds after which an overloaded server wants the request again, or 0."""
    header = response.getheader("Retry-After", "")
    if response.status < HTTPStatus.TOO_MANY_REQUESTS or not header.isdecimal():
        return 0
    return min(max(1, int(header)), MAX_RETRY_AFTER)


def _refusal(method: str, path: str, status: int, reply: Mapping[str, object]) -> ConfigError:
    return ConfigError(
        f"Kubernetes refused {method} {path} with status {status}: {reply.get('message')}"
    )

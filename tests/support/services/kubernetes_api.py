"""A Kubernetes API in memory, and an HTTPS server for it on loopback."""

import contextlib
import copy
import itertools
import json
import re
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

from dfs.kubernetes.api import WriteConflict
from tests.support.plugins.needs import require

TOKEN = "dummy-token"
POD = re.compile(r"/api/v1/namespaces/[^/]+/pods/[^/]+")


def merge(target, changes):
    for key, value in changes.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class MemoryApi:
    """A `KubernetesApi` with unique names and optimistic concurrency."""

    def __init__(self):
        self.objects = {}  # by path
        self._versions = map(str, itertools.count(1))
        self._states = []  # of collections; a version is an index
        self.retry_after = []  # the server refuses one request with each of these headers

    def get(self, path):
        return copy.deepcopy(self.objects.get(path))

    def items(self, path, selector="", *, field=""):
        key, _, value = selector.partition("=")
        found = [self.get(name) for name in self.objects if name.rpartition("/")[0] == path]
        if path == "/api/v1/pods":
            found += [self.get(name) for name in self.objects if POD.fullmatch(name)]
        if field:
            part, name, wanted = re.split("[.=]", field, maxsplit=2)
            found = [x for x in found if x[part].get(name) == wanted]
        return [x for x in found if not key or x["metadata"].get("labels", {}).get(key) == value]

    def _by_name(self, path):
        return {found["metadata"]["name"]: found for found in MemoryApi.items(self, path)}

    def version(self, path):
        if [state := self._by_name(path)] != self._states[-1:]:
            self._states.append(state)
        return str(len(self._states) - 1)

    def watch(self, path, version, seconds):
        """Yield the differences at once, also those that a test has made in `objects`."""
        before, now = self._states[int(version)], self._by_name(path)
        for name, found in copy.deepcopy(before | now).items():
            if before.get(name) != now.get(name):
                kind = "MODIFIED" if name in before else "ADDED"
                found["metadata"]["resourceVersion"] = self.version(path)
                yield {"type": kind if name in now else "DELETED", "object": found}

    def create(self, path, resource):
        path += "/" + resource["metadata"]["name"]
        if path in self.objects:
            raise WriteConflict(path)
        self.objects[path], version = copy.deepcopy(resource), next(self._versions)
        self.objects[path]["metadata"] |= {"uid": version, "resourceVersion": version}

    def patch(self, path, seen, changes):
        stored = self.objects[path.removesuffix("/scale")]
        if seen["metadata"]["resourceVersion"] != stored["metadata"]["resourceVersion"]:
            raise WriteConflict(path)
        merge(stored, changes)
        stored["metadata"]["resourceVersion"] = next(self._versions)

    def delete(self, path, uid, *, force):
        stored = self.objects.get(path)
        if stored is None or stored["metadata"]["uid"] != uid:
            return
        if force:
            del self.objects[path]
        else:
            stored["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"


class ApiHandler(BaseHTTPRequestHandler):
    def answer(self):
        api, (path, _, query) = self.server.api, self.path.partition("?")
        query = dict(parse_qsl(query))
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if self.headers["Authorization"] != f"Bearer {TOKEN}":
            return 401, {"message": "Unauthorized"}
        if self.command == "POST":
            api.create(path, body)
        elif self.command == "PATCH":
            assert self.headers["Content-Type"] == "application/merge-patch+json"
            api.patch(path, body, body)
        elif self.command == "DELETE":
            uid, stored = body["preconditions"]["uid"], api.get(path)
            if stored is None or stored["metadata"]["uid"] != uid:
                return 409 if stored else 404, {}
            api.delete(path, uid, force=body.get("gracePeriodSeconds") == 0)
        elif "watch" in query:
            body = [*api.watch(path, query["resourceVersion"], int(query["timeoutSeconds"]))]
        elif "limit" in query:
            selector, field = query.get("labelSelector", ""), query.get("fieldSelector", "")
            items = api.items(path, selector, field=field)
            start = int(query.get("continue", 0))
            end = start + int(query["limit"])
            more = {"continue": str(end)} if end < len(items) else {}
            body = {
                "items": items[start:end],
                "metadata": {"resourceVersion": api.version(path), **more},
            }
        elif (body := api.get(path)) is None:
            return 404, {}
        return 200, body

    def respond(self):
        if self.server.api.retry_after:
            self.send_response_only(429)
            self.send_header("Retry-After", self.server.api.retry_after.pop())
            self.end_headers()
            return
        try:
            status, body = self.answer()
        except WriteConflict:
            status, body = 409, {}
        content = "\n".join(map(json.dumps, body if isinstance(body, list) else [body])).encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PATCH = do_DELETE = respond  # noqa: N815 - the names that the base class calls


@contextlib.contextmanager
def serving(api, account):
    """Serve `api` and yield the port. The folder `account` gets the files of a service account."""
    require("openssl")
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    # As in old clusters, the authority has no key usage, which strict verification would require.
    authority = f"{command} -subj /CN=authority -keyout ca.key -out ca.crt"
    command += " -subj /CN=api -addext subjectAltName=IP:127.0.0.1 -CA ca.crt -CAkey ca.key"
    for each in (authority, f"{command} -keyout key -out api.crt"):
        subprocess.run(each.split(), cwd=account, check=True, capture_output=True)
    (account / "token").write_text(TOKEN)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "api.crt", account / "key")
    with ThreadingHTTPServer(("127.0.0.1", 0), ApiHandler) as server:
        server.api, server.socket = api, tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()

"""`dfs kv serve` on real processes: curl over TLS, and requests generated from its description."""

import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from dfs.cluster.keyspaces import TYPES
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.s3gateway import add_user
from tests.support.services.servingcommand import TIMEOUT, ServingCommand
from tests.support.waiting import wait_until


class KvGatewayProcess(ServingCommand):
    ANNOUNCEMENT = r"The key-value gateway is at (\S+)\n"

    def __init__(self, cluster, *options):
        super().__init__(["kv", "serve", "--listen", 0, *options], cluster.env)

    def _started(self, announced):
        self.url = announced


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = LocalCluster(tmp_path_factory.mktemp("kv"), nodes=1)
    try:
        yield made.init().up()
    finally:
        made.destroy()


def curl(*arguments):
    command = ["curl", "-sS", "--noproxy", "*", *map(str, arguments)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


@pytest.mark.needs("curl", "openssl")
def test_curl_over_tls_and_a_graceful_stop(cluster, tmp_path):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kv"
    command += " -addext subjectAltName=IP:127.0.0.1 -out kv.crt -keyout kv.key"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    certificate, audit = tmp_path / "kv.crt", tmp_path / "audit"
    cluster.dfs("kv", "create", "app/carts/", "--type", "set")
    user = ":".join(add_user(cluster, "app", "--keys", "app/"))
    options = ("--tls-cert", certificate, "--tls-key", tmp_path / "kv.key", "--audit-log", audit)
    with KvGatewayProcess(cluster, *options, "--metrics", 0) as gateway:

        def call(key, *arguments):
            url = f"{gateway.url}/v1/keys/{key}"
            return curl("--cacert", certificate, "-u", user, "-w", "%{http_code}", url, *arguments)

        assert call("app/carts/a?ttl=5m", "-d", '{"add": ["tea", "milk"]}') == "204"
        assert call("app/carts/a") == '["milk", "tea"]\n200'
        (tmp_path / "large").write_text(large := "x" * (1 << 20))
        assert call("app/large", "-T", tmp_path / "large") == "204"
        assert call("app/large") == large + "200"
        (tmp_path / "large").write_text(large + "x")
        assert call("app/large", "-T", tmp_path / "large", "-H", "Expect:").endswith("413")
        assert call("other").endswith("403")
        assert json.loads(audit.read_text())["refused"] == "kv-http.get"
        metrics = curl(re.search(r"metrics are at (\S+)", gateway.log())[1])
        assert 'dfs_kv_http_requests_total{operation="put",status="413"} 1.0' in metrics

        tls = ssl.create_default_context(cafile=certificate)
        plain = socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port), TIMEOUT)
        with tls.wrap_socket(plain, server_hostname="127.0.0.1") as upload:
            upload.sendall(
                b"PUT /v1/keys/app/last HTTP/1.1\r\nHost: kv\r\nAuthorization: Basic %s\r\n"
                b"Content-Length: 4\r\nExpect: 100-continue\r\n\r\n" % b64encode(user.encode())
            )
            assert b" 100 " in upload.recv(1000)
            gateway.process.terminate()
            wait_until(lambda: "in progress: 1" in gateway.log(), TIMEOUT, gateway.log)
            upload.sendall(b"late")
            assert b" 204 " in upload.recv(1000)
        assert gateway.process.wait(TIMEOUT) == 0
    assert cluster.dfs("kv", "get", "app/last").stdout == "late"
    assert "unencrypted" in cluster.refused("kv", "serve", "--listen", "0.0.0.0:0")


def test_a_stalled_gateway_writes_only_for_the_clients_that_still_wait(cluster):
    user = b64encode(":".join(add_user(cluster, "late", "--keys", "late/")).encode())
    request = b"PUT /v1/keys/late/%s HTTP/1.1\r\nHost: kv\r\nAuthorization: Basic %s\r\n"
    request += b"Content-Length: 4\r\n\r\ndata"
    with KvGatewayProcess(cluster) as gateway:
        address = "127.0.0.1", urlsplit(gateway.url).port
        gateway.process.send_signal(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, gateway.process.pid, os.WSTOPPED)
            with socket.create_connection(address, TIMEOUT) as gone:
                gone.sendall(request % (b"gone", user))
        finally:
            gateway.process.send_signal(signal.SIGCONT)
        with socket.create_connection(address, TIMEOUT) as waiting:
            waiting.sendall(request % (b"waiting", user))
            waiting.shutdown(socket.SHUT_WR)  # as BusyBox's wget does
            assert waiting.makefile("rb").readline().startswith(b"HTTP/1.1 204")
    assert cluster.dfs("kv", "get", "late/waiting").stdout == "data"
    assert cluster.dfs("kv", "get", "late/gone", check=False).returncode


@pytest.mark.full
def test_schemathesis_finds_no_server_error_and_no_undocumented_response(cluster, tmp_path):
    for kind in TYPES:
        cluster.dfs("kv", "create", f"{kind}-", "--type", kind)
    user = ":".join(add_user(cluster, "fuzzer", "--admin"))
    checks = (
        "not_a_server_error,status_code_conformance,content_type_conformance,"
        "response_headers_conformance,response_schema_conformance"
    )
    env = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    env["SCHEMATHESIS_HOOKS"] = "tests.support.services.schemathesis_hooks"
    env["PYTHONPATH"] = str(Path(__file__).resolve().parents[3])
    with KvGatewayProcess(cluster, "--metrics", 0) as gateway:
        command = [Path(sys.executable).with_name("schemathesis"), "run", "--no-color"]
        command += [f"{gateway.url}/v1/openapi.json", "--auth", user, "--checks", checks]
        command += ["--seed=1", "--max-examples=30", "--generation-database=none"]
        command += ["--phases=examples,coverage,fuzzing", "--suppress-health-check=all"]
        command += [f"--request-timeout={TIMEOUT}"]
        done = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        metrics = curl(re.search(r"metrics are at (\S+)", gateway.log())[1])
    # The run must get past the validation of its input.
    answered = {" ".join(pair) for pair in re.findall(r'operation="(\w+)",status="(\d+)"', metrics)}
    assert answered >= {"get 200", "put 204", "update 200", "update 204", "scan 200"}

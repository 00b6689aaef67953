"""`dfs dashboard` on a real cluster, over HTTP: logins, rights, files and the server itself."""

import contextlib
import datetime as dt
import os
import random
import socket
import ssl

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import dfs.blocking
from dfs.client.opening import open_volume
from dfs.dashboard import files
from dfs.dashboard.app import MAX_REQUESTS
from dfs.dashboard.urls import volume_url
from tests.support.clusters.localcluster import LocalCluster
from tests.support.services.dashboardserver import TIMEOUT, DashboardServer, marked
from tests.support.waiting import wait_until

ODD = b'/docs/caf\xe9 "100%41"\r\n.txt'
LARGE = random.Random(1).randbytes((3 << 20) + 5)
HUGE = 1 << 40  # bytes of a sparse file, whose download never ends by itself
TOKEN = "0123456789abcdef"
full = pytest.mark.full


def opened(cluster, name):
    return dfs.blocking.open_volume(cluster.dir / "cluster.json", name)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = LocalCluster(tmp_path_factory.mktemp("dashboard"), nodes=1)
    try:
        cluster.init().up().dfs("volume", "create", "photos")
        with opened(cluster, "photos") as volume:
            volume.mkdir("docs")
            volume.write_bytes(ODD, b"odd")
            volume.write_bytes("large", LARGE)
            volume.write_bytes("empty", b"")
            with volume.open("huge", "wb") as file:
                file.truncate(HUGE)
        cluster.dfs("snapshot", "create", "photos", "first")
        (cluster.dir / "key").write_text(TOKEN)
        cluster.env["DFS_KEY_FILE"] = str(cluster.dir / "key")  # the dashboard must not use it
        yield cluster
    finally:
        cluster.destroy()


@pytest.fixture(scope="module")
def server(cluster):
    with DashboardServer(cluster, "--metrics-token-file", cluster.dir / "key") as server:
        yield server


def add_user(server, name, *options):
    file = server.cluster.dir / f"{name}.dfs"
    server.cluster.dfs("user", "add", name, "--output", file, *options)
    return server.client(server.link(file))


def test_a_login_link_works_only_once(server):
    link = server.link()
    assert marked(server.client(link).get("/nodes"), "node") == ["node1"]
    assert server.client().post("/login", data={"token": link}).status_code == 401


def test_files_are_listed_and_downloaded_as_attachments(server):
    listed = server.http.get(volume_url("photos", "files", b"/docs"))
    assert marked(listed, "file") == [r'caf\xe9 "100%41"\r\n.txt']
    for path, content in {b"/large": LARGE, b"/empty": b"", ODD: b"odd"}.items():
        response = server.http.get(volume_url("photos", "download", path))
        assert response.content == content
        assert response.headers["content-type"] == "application/octet-stream"
    name = "caf%EF%BF%BD%20%22100%2541%22%0D%0A.txt"
    assert response.headers["content-disposition"] == f"attachment; filename*=UTF-8''{name}"


def test_prometheus_reads_metrics_with_the_token(server):
    client, headers = server.client(), {"Authorization": f"Bearer {TOKEN}"}
    assert "dfs_health_status " in client.get("/metrics", headers=headers).text
    targets = client.get("/sd", headers=headers).json()
    assert {target["labels"]["daemon"] for target in targets} == {"metadata", "chunkserver"}


@full
@pytest.mark.parametrize(
    ("address", "status", "message"),
    [
        ("absent/files", 404, "absent"),
        ("photos/files?path=/absent", 404, "There is no photos:/absent"),
        ("photos/files?path=/large", 400, "not a directory"),
        ("photos/files?path=/../x", 400, "must not contain"),
        ("photos/files?path=/" + "x" * 300, 400, "too long"),
        ("photos/files?at=soon", 400, "neither a time"),
        ("photos/files?after=9999999999999999999", 200, "First part"),
        ("photos/download?path=/docs", 400, "not a regular file"),
        ("photos/versions?path=/absent", 404, "in any restore point"),
        ("photos/restore?path=/large", 400, "No restore point"),
        ("photos/restore?at=first", 400, "dfs snapshot rollback"),
    ],
    ids=lambda value: str(value)[:32],
)
def test_a_wrong_address_is_explained(server, address, status, message):
    response = server.http.get(f"/volumes/{address}")
    assert (response.status_code, message in response.text) == (status, True), response.text


@full
def test_a_restore_overwrites_only_on_request_and_is_logged(cluster, server):
    admin = add_user(server, "carol", "--admin")

    def restore(mode):
        address = volume_url("photos", "restore", ODD, "first")
        return admin.post(address, data={"mode": mode}).status_code

    def contents():
        with opened(cluster, "photos") as volume:
            return [volume.read_bytes(f"docs/{name}") for name in volume.list("docs")]

    with opened(cluster, "photos") as volume:
        volume.write_bytes(ODD, b"new")
    assert admin.get(volume_url("photos", "download", ODD, "first")).content == b"odd"
    assert (restore("missing"), restore("other"), contents()) == (409, 400, [b"new"])
    assert (restore("copy"), contents()) == (200, [b"odd", b"new"])
    assert (restore("replace"), contents()) == (200, [b"odd", b"odd"])
    cluster.dfs("rm", "-r", "photos:/docs")
    assert "Removed" in admin.get(volume_url("photos", "versions", ODD)).text
    assert (restore("missing"), contents()) == (200, [b"odd"])
    assert server.log().count(r"carol from 127.0.0.1 restored photos:/docs/caf\xe9") == 3


@full
def test_a_user_has_only_the_granted_rights_until_they_are_revoked(cluster, server):
    cluster.dfs("volume", "create", "private")
    alice = add_user(server, "alice", "--grant", "photos:ro")
    bob = add_user(server, "bob", "--grant", "photos:rw", "--grant", "private:rw")
    cluster.dfs("volume", "delete", "--yes", "private")
    cluster.dfs("volume", "create", "private")  # not the volume that was granted
    wait_until(lambda: "private" in marked(server.http.get("/volumes"), "volume"), TIMEOUT)
    for user in (alice, bob):
        wait_until(lambda user=user: marked(user.get("/volumes"), "volume") == ["photos"], TIMEOUT)
        assert user.get(volume_url("photos", "download", ODD)).content == b"odd"
        for page in ("", "files", "download"):
            assert user.get(volume_url("private", page)).status_code == 404
        for page in ("files", "download", "versions", "snapshots"):
            assert user.get(volume_url("photos", page, ODD, "first")).status_code == 403
        restore = volume_url("photos", "restore", ODD, "first")
        assert user.post(restore, data={"mode": "replace"}).status_code == 403
    refusal = cluster.refused("--cluster", cluster.dir / "bob.dfs", "dashboard", "--listen", 0)
    assert "requires operator access" in refusal

    with bob.stream("GET", volume_url("photos", "download", b"/huge")) as download:
        cluster.dfs("user", "revoke", "alice")
        cluster.dfs("user", "revoke", "bob", "photos")
        wait_until(lambda: alice.get("/volumes").status_code == 401, TIMEOUT)
        wait_until(lambda: marked(bob.get("/volumes"), "volume") == [], TIMEOUT)
        with pytest.raises(httpx.RemoteProtocolError):
            all(download.num_bytes_downloaded < 100 << 20 for _ in download.iter_raw())


@full
def test_users_with_the_history_right_read_and_restore_versions(cluster, server):
    reader = add_user(server, "dora", "--grant", "photos:ro+history")
    writer = add_user(server, "emil", "--grant", "photos:rw+history")
    for user in (reader, writer):
        assert user.get(volume_url("photos", "download", ODD, "first")).content == b"odd"
        assert "first" in user.get(volume_url("photos", "snapshots")).text
        assert user.get(volume_url("photos", "versions", ODD)).status_code == 200
    restore = volume_url("photos", "restore", b"/empty", "first")
    assert reader.post(restore, data={"mode": "replace"}).status_code == 403
    assert writer.post(restore, data={"mode": "replace"}).status_code == 200


@full
def test_an_encrypted_volume_shows_names_but_no_content(cluster, server):
    cluster.dfs("volume", "create", "--encrypt", "vault")
    cluster.dfs("put", cluster.dir / "key", "vault:/note")
    cluster.dfs("snapshot", "create", "vault", "first")
    assert marked(server.http.get("/volumes/vault/files"), "file") == ["note"]
    for response in (
        server.http.get(volume_url("vault", "download", b"/note")),
        server.http.post(volume_url("vault", "restore", b"/note", "first"), data={"mode": "copy"}),
    ):
        assert (response.status_code, "vault is encrypted" in response.text) == (403, True)


@full
def test_a_user_restores_a_file_of_an_encrypted_volume_with_commands(cluster):
    """It is here because it needs only this module's cluster."""
    credential = cluster.dir / "fay.dfs"

    def fay(*args):
        return cluster.dfs("--cluster", credential, *args).stdout

    cluster.dfs("volume", "create", "--encrypt", "diary")
    cluster.dfs("user", "add", "fay", "--grant", "diary:rw+history", "-o", credential)
    fay("put", cluster.dir / "key", "diary:/note")
    cluster.dfs("snapshot", "create", "diary", "first")
    fay("rm", "diary:/note")
    assert "removed" in fay("log", "diary:/note")
    assert fay("diff", "diary", "--from", "first").split() == ["removed", "/note"]
    fay("restore", "diary:/note", "--at", "first")
    assert fay("cat", "diary:/note") == TOKEN
    granted = cluster.dfs("user", "grant", "fay", "photos:ro").stdout
    assert granted == "fay  diary:rw+history photos:ro\n"
    refusal = cluster.refused("--cluster", credential, "snapshot", "list", "photos")
    assert "dfs user grant USER photos:ro+history" in refusal
    assert "+history" not in cluster.dfs("user", "grant", "fay", "diary:rw").stdout


@full
def test_the_pages_and_parts_of_a_directory_have_each_name_once(cluster, server, monkeypatch):
    names = [f"n{i:03}" for i in range(120)]
    monkeypatch.setattr(files, "BATCH", 20)
    monkeypatch.setattr(files, "PART", 40)

    async def read_parts(connection):
        async with open_volume(connection, "photos") as volume:
            await volume.mkdir("many")
            ino = (await volume.stat("many")).ino
            for name in names:
                await volume.fs.mkdir(ino, name.encode(), 0o755)
            parts = [await files.read_part(volume.fs, ino, 0, "")]
            while parts[-1].rest:
                parts.append(await files.read_part(volume.fs, ino, parts[-1].rest, ""))
            return parts

    def listed(query):
        return marked(server.http.get(f"/volumes/photos/files?path=/many&{query}"), "file")

    parts = cluster.ask(read_parts)
    assert [len(part.names) for part in parts] == [40, 40, 40]
    assert sorted(name.decode() for part in parts for name in part.names) == names
    assert listed(f"after={parts[1].rest}") == [*map(os.fsdecode, parts[2].names)]
    assert listed("page=1") + listed("page=2") + listed("page=3") == names
    assert listed("q=N11") == names[110:]


@full
def test_an_abandoned_download_closes_its_session(server):
    def is_open():
        return "dashboard for operator" in server.http.get("/volumes/photos").text

    with server.http.stream("GET", volume_url("photos", "download", b"/huge")) as download:
        assert int(download.headers["content-length"]) == HUGE
        wait_until(is_open, TIMEOUT)
    wait_until(lambda: not is_open(), TIMEOUT)


@full
def test_the_downloads_of_one_user_do_not_block_others(server):
    dave, address = add_user(server, "dave", "--admin"), volume_url("photos", "download", b"/huge")
    with contextlib.ExitStack() as stack:
        started = [
            stack.enter_context(dave.stream("GET", address)) for _ in range(MAX_REQUESTS + 1)
        ]
        assert [download.status_code for download in started] == [200] * MAX_REQUESTS + [503]
        assert server.http.get("/volumes/photos/files").status_code == 200
    wait_until(lambda: dave.get("/volumes/photos/files").status_code == 200, TIMEOUT)


@full
def test_a_malformed_request_ends_only_its_connection(server):
    with socket.create_connection(("127.0.0.1", server.http.base_url.port)) as connection:
        connection.sendall(
            b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: h2c\r\nHTTP2-Settings: A\r\n\r\n"
        )
        wait_until(lambda: "closed an HTTP connection" in server.log(), TIMEOUT)
    with pytest.raises((httpx.NetworkError, httpx.RemoteProtocolError)):
        server.client().post("/logout", content=bytes(5 << 20))
    assert server.http.get("/").status_code == 200


@full
def test_a_used_port_is_reported(cluster, server):
    port = server.http.base_url.port
    assert f"cannot listen on 127.0.0.1:{port}" in cluster.refused("dashboard", "--listen", port)


def self_signed(file):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=test")
    dates = [dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (2000, 2100)]
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), False)
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem) + private)
    return file


@full
def test_https_works_and_a_stalled_download_does_not_prevent_the_exit(cluster, tmp_path):
    file = self_signed(tmp_path / "tls.pem")
    trust = ssl.create_default_context(cafile=file)
    options = "--listen", "localhost:0", "--tls-cert", file
    with DashboardServer(cluster, *options, verify=trust) as server:
        assert server.url.startswith("https://localhost:")
        with server.http.stream("GET", volume_url("photos", "download", b"/huge")) as download:
            assert download.status_code == 200
            assert server.stop() == 0


@full
def test_a_dashboard_that_starts_during_an_outage_follows_later_changes(tmp_path):
    cluster = LocalCluster(tmp_path, nodes=1)
    try:
        with DashboardServer(cluster.init()) as server:
            assert "No node answers" in server.http.get("/").text
            cluster.up().dfs(
                "cluster", "credential", "rotate", "-f", "--output", tmp_path / "old.dfs"
            )
            wait_until(lambda: "NO_QUORUM" not in server.codes(), TIMEOUT)
            operator = server.client(server.link(tmp_path / "old.dfs"))
            assert operator.get("/nodes").status_code == 200
            cluster.dfs("cluster", "credential", "rotate", "-f", "--output", tmp_path / "new.dfs")
            wait_until(lambda: operator.get("/nodes").status_code == 401, TIMEOUT)
    finally:
        cluster.destroy()

"""How each program starts, stores a record durably, lists its records and checks itself."""

import base64
import contextlib
import hashlib
import http.client
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path


def value_of(number):
    """16 KiB of text that compresses to half."""
    return hashlib.shake_128(b"%d" % number).hexdigest(8192).encode()


def run(*command, allowed=(0,), **options):
    done = subprocess.run([*map(str, command)], stdout=sys.stderr, check=False, **options)
    assert done.returncode in allowed, f"{command[0]} has exited with status {done.returncode}"


class Program:
    """A library, which exits at its first error."""

    commands = ()  # that must be installed

    def __init__(self, directory, port):
        self.directory, self.port = directory / "data", port
        self.directory.mkdir(0o700, exist_ok=True)

    def goes_on(self):
        return False


class Server(Program):
    process = None

    def serve(self, *command):
        self.process = subprocess.Popen([*map(str, command)], stdout=sys.stderr)
        while True:
            assert self.goes_on(), f"{command[0]} does not start"
            try:
                return self.connect()
            except Exception as e:
                print("waiting for the server:", e, file=sys.stderr)
                time.sleep(0.3)

    def goes_on(self):
        return self.process is not None and self.process.poll() is None

    def stop(self):
        if self.goes_on():
            self.process.terminate()
            self.process.wait()


class Redis(Server):
    """With its default of one fsync a second, a local disk would lose the newest records too."""

    commands = ("redis-server",)

    def start(self):
        sync = "always" if os.environ.get("MAY_CRASH") else "everysec"
        options = "--dir", self.directory, "--appendonly", "yes", "--appendfsync", sync
        self.serve("redis-server", "--bind", "127.0.0.1", "--port", self.port, *options)

    def connect(self):
        import redis

        self.db = redis.Redis("127.0.0.1", self.port, protocol=2, retry=None, socket_timeout=None)
        self.db.dbsize()  # It fails while the server loads its data.

    def put(self, number, value):
        self.db.set(number, value)

    def records(self):
        return [(int(key), self.db.get(key)) for key in self.db.scan_iter()]

    def check(self):
        run("redis-check-aof", *self.directory.glob("appendonlydir/*.manifest"))


class MariaDb(Server):
    commands = ("mariadbd",)

    def start(self):
        options = "--no-defaults", "--user=root", f"--datadir={self.directory}"
        if not (self.directory / "mysql").exists():
            run("mariadb-install-db", *options, "--skip-test-db", "--force")
        network = "--bind-address=127.0.0.1", f"--port={self.port}", "--socket=socket"
        self.serve("mariadbd", *options, *network, "--skip-grant-tables")
        self.sql("CREATE DATABASE IF NOT EXISTS d")
        self.sql("CREATE TABLE IF NOT EXISTS d.t (k INT PRIMARY KEY, v BLOB, KEY (v(16)))")

    def connect(self):
        import pymysql

        self.db = pymysql.connect(host="127.0.0.1", port=self.port, user="root", autocommit=True)

    def sql(self, statement, *values):
        with self.db.cursor() as cursor:
            cursor.execute(statement, values)
            return cursor.fetchall()

    def put(self, number, value):
        self.sql("INSERT INTO d.t VALUES (%s, %s)", number, value)

    def records(self):
        return self.sql("SELECT k, v FROM d.t")

    def check(self):
        rows = self.sql("CHECK TABLE d.t EXTENDED")
        assert [row[-1] for row in rows] == ["OK"], rows


class Etcd(Server):
    commands = ("etcd", "etcdctl")

    def start(self):
        client, peer = (f"http://127.0.0.1:{self.port + n}" for n in range(2))
        self.serve(
            "etcd", f"--data-dir={self.directory}", f"--initial-cluster=default={peer}",
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}",
        )  # fmt: skip

    def connect(self):
        self.call("range", key=b"absent")

    def call(self, method, **fields):
        body = json.dumps({name: base64.b64encode(v).decode() for name, v in fields.items()})
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request("POST", f"/v3/kv/{method}", body)
            reply = json.load(connection.getresponse())
        assert "error" not in reply, reply
        return reply

    def put(self, number, value):
        self.call("put", key=b"%d" % number, value=value)

    def records(self):
        rows = self.call("range", key=b"0", range_end=b"a").get("kvs", [])
        return [(int(base64.b64decode(r["key"])), base64.b64decode(r["value"])) for r in rows]

    def check(self):
        self.stop()
        variables = os.environ | {"ETCDCTL_API": "3"}
        run("etcdctl", "snapshot", "status", self.directory / "member/snap/db", env=variables)


class Lmdb(Program):
    """Its sparse map is a thousand times as large as the claim."""

    db = None

    def start(self):
        import lmdb

        self.db = lmdb.open(str(self.directory), map_size=1 << 39, writemap=True)

    def put(self, number, value):
        with self.db.begin(write=True) as transaction:
            transaction.put(b"%d" % number, value)

    def records(self):
        with self.db.begin() as transaction:
            return [(int(key), value) for key, value in transaction.cursor()]

    def check(self):
        assert len(self.records()) == self.db.stat()["entries"]

    def stop(self):
        if self.db is not None:
            self.db.close()


class Ext4Image(Program):
    """A sparse image on a loop device, which is mounted in `TMPDIR`."""

    commands = ("mkfs.ext4", "losetup")
    top = None

    def start(self):
        self.image = self.directory / "disk.img"
        if not self.image.exists():
            run("mkfs.ext4", "-q", self.image, "256M")
        self.top = Path(tempfile.mkdtemp())
        run("mount", "-o", "loop", self.image, self.top)

    def put(self, number, value):
        with open(self.top / str(number), "wb") as file:
            file.write(value)
            file.flush()
            os.fsync(file.fileno())

    def records(self):
        return [(int(path.name), path.read_bytes()) for path in self.top.glob("[0-9]*")]

    def check(self):
        self.stop()
        run("e2fsck", "-fn", self.image)

    def stop(self):
        if self.top is not None:
            run("umount", self.top, allowed=(0, 32))
            self.top.rmdir()
            self.top = None


PROGRAMS = {"redis": Redis, "mariadb": MariaDb, "etcd": Etcd, "lmdb": Lmdb, "ext4": Ext4Image}

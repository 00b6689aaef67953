"""PUT, GET and LIST on the S3 gateway and on SeaweedFS: tests/bench/s3.py [--runs N]

Needs root, and `weed` on the PATH (conda-forge: seaweedfs). Both systems keep three copies of the
data, run in a private network namespace, and take turns after each workload. SeaweedFS has its
defaults otherwise, so it does not sync to disk, and its one filer holds the only copy of the names.

Eight connections send requests that were presigned beforehand, which keeps the client's CPU time
low. Every object is random, and every answer is checked. The large objects are written between the
writing and the reading of the small ones, and exceed the gateway's cache. CPU time is that of all
server processes, including the second after each workload, in which they finish deferred work.
"""

import argparse
import contextlib
import http.client
import json
import os
import shutil
import statistics
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import boto3
from botocore.config import Config
from systems import REPLICAS, ComparedSystem, Dfs, isolate, shell, succeeds

from tests.support.services.s3gateway import REGION, add_user
from tests.support.waiting import wait_until

HOST, BUCKET, CONNECTIONS = "127.0.0.1", "bench", 8
OBJECTS = {"1 KiB": (1 << 10, 1000), "64 KiB": (64 << 10, 500), "16 MiB": (16 << 20, 8)}


class DfsGateway(Dfs):
    port = 9000

    def start(self):
        super().start()
        self.key = add_user(self.cluster, "bench", "--admin")
        self.pid_files += f" {self.base}/gateway.pid"
        shell(self.in_background("gateway", f"env {self.cli} s3 serve --listen {self.port}"))


class SeaweedFs(ComparedSystem):
    port, key = 8333, ("bench", "bench-secret")

    def start(self):
        key = {"accessKey": self.key[0], "secretKey": self.key[1]}
        user = {"name": "bench", "credentials": [key], "actions": ["Admin"]}
        (self.base / "s3.json").write_text(json.dumps({"identities": [user]}))
        master = f"-master={HOST}:9333"
        self.weed("master", "master -mdir=. -peers=none -telemetry=false -defaultReplication=002")
        for n in REPLICAS:
            self.weed(f"volume{n}", f"volume -dir=. -port={8080 + n} -max=30 {master}")
        wait_until(
            lambda: succeeds(f"curl -sf --noproxy '*' {HOST}:9333/dir/assign | grep fid"), 120
        )
        self.weed("filer", f"filer {master} -s3 -s3.config=../s3.json")

    def weed(self, name, arguments):
        (self.base / name).mkdir()
        command = f"env -C {self.base / name} weed -logdir=. {arguments} -ip={HOST}"
        shell(self.in_background(name, command))


def connect(system):
    url = f"http://{HOST}:{system.port}"
    wait_until(lambda: succeeds(f"curl -s --noproxy '*' {url}"), 120, url)
    config = Config(signature_version="s3v4", proxies={})
    client = boto3.Session(*system.key, region_name=REGION).client(
        "s3", endpoint_url=url, config=config
    )
    client.create_bucket(Bucket=BUCKET)
    client.put_object(Bucket=BUCKET, Key="warm-up", Body=bytes(1 << 20))
    return client


def workloads(run):
    """Yield (name, operation, requests); a request is (parameters, body, check of the answer)."""
    random = Random(run)
    objects = {
        name: [({"Key": f"{run}/{size}/{n}"}, random.randbytes(size)) for n in range(count)]
        for name, (size, count) in OBJECTS.items()
    }
    for name, pairs in objects.items():
        yield f"PUT {name}", "put_object", [(key, data, b"".__eq__) for key, data in pairs]
    for name, pairs in objects.items():
        yield f"GET {name}", "get_object", [(key, None, data.__eq__) for key, data in pairs]
    page = {"Prefix": f"{run}/1024/"}, None, lambda answer: answer.count(b"<Key>") == 1000
    yield "LIST 1,000 keys", "list_objects_v2", [page] * 40


def cpu_seconds(system):
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2] for pid in system.pids())
    return sum(int(n) for stat in stats for n in stat.split()[11:15]) / os.sysconf("SC_CLK_TCK")


def measure(system, client, operation, requests):
    """Return the requests per second, and the servers' CPU milliseconds per request."""
    signed = [
        (client.generate_presigned_url(operation, {"Bucket": BUCKET, **parameters}), *rest)
        for parameters, *rest in requests
    ]

    def send(first):
        with contextlib.closing(http.client.HTTPConnection(HOST, system.port, 120)) as connection:
            for url, body, is_right in signed[first::CONNECTIONS]:
                target = url.removeprefix(client.meta.endpoint_url)
                connection.request("PUT" if body else "GET", target, body)
                response = connection.getresponse()
                answer = response.read()
                assert (response.status, is_right(answer)) == (200, True), answer[:500]

    os.sync()  # so that neither system waits for the other's dirty pages
    cpu, began = cpu_seconds(system), time.monotonic()
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(send, range(CONNECTIONS)))
    rate = len(signed) / (time.monotonic() - began)
    time.sleep(1)
    return rate, (cpu_seconds(system) - cpu) * 1000 / len(signed)


def show(results):
    print("| Request | dfs, per s | SeaweedFS | Ratio | dfs, CPU ms | SeaweedFS | Ratio |")
    print("|---|---|---|---|---|---|---|")
    for name, systems in results.items():
        medians = (map(statistics.median, zip(*runs, strict=True)) for runs in systems)
        cells = (f"{a:,.1f} | {b:,.1f} | {a / b:.2f}" for a, b in zip(*medians, strict=True))
        print(f"| {name} | {' | '.join(cells)} |")
    print(f"Load average: {os.getloadavg()[0]:.1f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    runs = parser.parse_args().runs
    if not shutil.which("weed"):
        parser.error("`weed` is not on the PATH: install SeaweedFS")
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    isolate()
    results = defaultdict(lambda: ([], []))
    with (
        tempfile.TemporaryDirectory() as base,
        DfsGateway(Path(base, "dfs")) as ours,
        SeaweedFs(Path(base, "seaweedfs")) as theirs,
    ):
        sides = [(system, connect(system)) for system in (ours, theirs)]
        for run in range(runs):
            for name, operation, requests in workloads(run):
                for side in (run % 2, 1 - run % 2):
                    results[name][side].append(measure(*sides[side], operation, requests))
        show(results)
        print(shell(f"cd {base} && du -sm dfs seaweedfs/volume?"), end="")  # shows the copies


if __name__ == "__main__":
    main()

"""A real `dfs s3 serve` on a `LocalCluster`, and clients for it.

with GatewayProcess(cluster) as gateway:
    gateway.client(add_user(cluster, "alice", "--admin")).create_bucket(Bucket="photos")
"""

import contextlib
import functools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.localcluster import wait_until

TIMEOUT = 120  # seconds
REGION = "us-east-1"


def add_user(cluster, name, *options):
    """Run `dfs user add`, and return a new access key of that user as (ID, secret)."""
    cluster.dfs("user", "add", name, "-o", cluster.dir / f"{name}.dfs", *options)
    key = json.loads(cluster.dfs("user", "key", "add", name, "--json").stdout)
    return key["access_key_id"], key["secret_access_key"]


@contextlib.contextmanager
def refused(status, code=None, match=None):
    """Expect an S3 error from boto3."""
    with pytest.raises(ClientError, match=match) as caught:
        yield
    response = caught.value.response
    assert response["ResponseMetadata"]["HTTPStatusCode"] == status, response
    assert code in (None, response["Error"]["Code"]), response


@functools.cache
def _session():
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    return boto3.Session(region_name=REGION)


def s3_client(url, key, verify=None, **config):
    """A boto3 client that does not retry. `verify` is the file of a certificate to trust."""
    defaults = {
        "signature_version": "s3v4",
        "s3": {"addressing_style": "path"},
        "retries": {"total_max_attempts": 1},
        "read_timeout": TIMEOUT,
        "proxies": {},
    }
    return _session().client(
        "s3",
        endpoint_url=url,
        aws_access_key_id=key[0],
        aws_secret_access_key=key[1],
        verify=verify and str(verify),
        config=Config(**defaults | config),
    )


class GatewayProcess:
    """Runs for the duration of a `with` block, and must then stop cleanly unless it was killed."""

    def __init__(self, cluster, *options, env=None):
        self._command = ["s3", "serve", "--listen", "0", *map(str, options)]
        self._env = cluster.env | (env or {})

    def __enter__(self):
        with contextlib.ExitStack() as self._stack:
            self._log = self._stack.enter_context(tempfile.NamedTemporaryFile())
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dfs.cli.main", *self._command],
                env=self._env,
                stdout=self._log,
                stderr=subprocess.STDOUT,
            )
            self._stack.callback(self.stop)
            wait_until(self._announced_url, TIMEOUT, self.log)
            self.url = self._announced_url()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        with self._stack:
            assert self.stop() in (0, -signal.SIGKILL), self.log()
            assert "Traceback" not in self.log(), self.log()

    def stop(self):
        """End the process, and return its exit status."""
        self.process.terminate()
        try:
            return self.process.wait(TIMEOUT)
        finally:
            self.process.kill()

    def log(self):
        """All output of the process."""
        return Path(self._log.name).read_text()

    def client(self, key, verify=None, **config):
        """An `s3_client` that is closed with the gateway."""
        client = s3_client(self.url, key, verify, **config)
        self._stack.callback(client.close)
        return client

    def _announced_url(self):
        assert self.process.poll() is None, self.log()
        found = re.search(r"The S3 gateway is at (\S+)\n", self.log())
        return found and found[1]

"""A real `dfs s3 serve` on a `LocalCluster`, and clients for it.

with GatewayProcess(cluster) as gateway:
    gateway.client(add_user(cluster, "alice", "--admin")).create_bucket(Bucket="photos")
"""

import contextlib
import functools
import json
import os
import signal

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from tests.support.services.servingcommand import TIMEOUT, ServingCommand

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


class GatewayProcess(ServingCommand):
    """Runs for the duration of a `with` block, and must then stop cleanly unless it was killed."""

    ANNOUNCEMENT = r"The S3 gateway is at (\S+)\n"
    STATUSES = (0, -signal.SIGKILL)

    def __init__(self, cluster, *options, env=None):
        super().__init__(["s3", "serve", "--listen", 0, *options], cluster.env | (env or {}))

    def _started(self, announced):
        self.url = announced

    def client(self, key, verify=None, **config):
        """An `s3_client` that is closed with the gateway."""
        client = s3_client(self.url, key, verify, **config)
        self._stack.callback(client.close)
        return client

"""Requests that botocore has signed, and the example key of the Amazon S3 API Reference."""

import contextlib
from urllib.parse import urlsplit

import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from dfs.s3.auth.request import RequestHead
from dfs.s3.errors import S3Error

SECRET = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
STAMP, SIGNED_AT = "20130524T000000Z", 1369353600
SCOPE = "20130524/us-east-1/s3/aws4_request"


def head_of(method, target, headers):
    pairs = [(name.lower().encode(), value.strip().encode()) for name, value in headers]
    return RequestHead(method, target.encode(), pairs, "127.0.0.1:5000")


def signed(target="/b/k", headers=(), *, key=("id", SECRET), expires=None):
    """A PUT request; with `expires`, a presigned one."""
    request = AWSRequest("PUT", f"http://localhost:9000{target}")
    for name, value in headers:
        request.headers[name] = value  # appends
    scope = Credentials(*key), "s3", "any-region"
    signer = S3SigV4Auth(*scope) if expires is None else S3SigV4QueryAuth(*scope, expires)
    signer.add_auth(request)
    url = urlsplit(request.url)
    sent = [("host", url.netloc), *request.headers.items()]
    return head_of("PUT", f"{url.path}?{url.query}", sent)


@contextlib.contextmanager
def refused(code, text=""):
    with pytest.raises(S3Error) as caught:
        yield
    assert caught.value.code == code, caught.value
    assert text in caught.value.message

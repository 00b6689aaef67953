"""The object store in an S3 bucket. It needs the extra `s3`."""

import os
import re
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import TypedDict

import trio

from dfs.client.backup.decayed import DecayedObject, ObjectRange
from dfs.client.backup.environment import load_variables
from dfs.client.backup.parts import PART_SIZE
from dfs.client.backup.stores import (
    PAGE,
    TIMEOUT,
    StoreListing,
    VisitPage,
    check_size,
    run_blocking,
)
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DfsError,
    Forbidden,
    InvalidArgument,
    NotFound,
    StoreFailed,
    Unreachable,
)
from dfs.system import inputs, usertext
from dfs.system.extras import extra_advice

SCHEME = "s3://"
INSTANCE_CREDENTIALS = "DFS_S3_INSTANCE_CREDENTIALS"
RETRIES = 8  # with exponential backoff, after a server or connection error
FIRST_BACKOFF = 0.1  # seconds after a conflict with an upload in progress; doubled each time
_URL = re.compile(r"s3://([A-Za-z0-9][\w.-]*)((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/*", re.ASCII)
_ENDPOINT = re.compile(
    r"(?ai)https?://(?:[\w.-]+|\[[\da-f:]+])(?::(?P<port>\d{1,5}))?(?:/[\w./-]*)?"
)
_IN_HEADERS = ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION")
_REPLY = re.compile(r"<Code>(\w+)</Code>\s*(?:<Message>([^<]*)</Message>)?")
_REFUSALS = ("AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken")


def split_url(url: str) -> tuple[str, str]:
    """Return the bucket and the prefix of an s3:// URL. Raises `InvalidArgument`."""
    if not (match := _URL.fullmatch(url)):
        raise InvalidArgument(  # The URL is not shown, because it may contain a key.
            "the URL must be s3://BUCKET/PREFIX, with only letters, digits and ._=+-/ in the"
            " prefix; give the server in AWS_ENDPOINT_URL, and the keys in AWS_ACCESS_KEY_ID and"
            " AWS_SECRET_ACCESS_KEY"
        )
    bucket, prefix = match.groups()
    return bucket, prefix.removeprefix("/")


class BucketStore:
    """An `ObjectStore` under a prefix of a bucket, configured by the usual AWS_* variables."""

    def __init__(self, url: str) -> None:
        """Raises `ConfigError` or `InvalidArgument`. It sends no request."""
        bucket, prefix = split_url(url)
        self.location = url.rstrip("/")
        load_variables()
        config = _config(self.location)
        self._server = config.get("endpoint", "Amazon S3")
        try:
            from obstore.exceptions import BaseError
            from obstore.store import S3Store
        except ImportError as e:
            raise ConfigError(f"{self.location} needs obstore: {extra_advice('s3')}") from e
        self._errors = (BaseError, OSError, ValueError)

        def client(retries: int) -> S3Store:
            return S3Store(
                bucket,
                prefix=prefix or None,
                client_options={
                    "allow_http": self._server.startswith("http://"),
                    "timeout": timedelta(seconds=TIMEOUT),
                },
                retry_config={"max_retries": retries},
                **config,
            )

        self._client = client
        try:
            self._bucket = client(RETRIES)
        except self._errors as e:
            raise ConfigError(f"{self.location}: {_summary(e)}; check the AWS_* variables") from e

    async def create(self) -> None:
        """Do nothing, because a bucket has no real folders."""

    async def put(self, name: str, data: bytes, *, exclusive: bool = False) -> None:
        """See `ObjectStore`. With `exclusive`, a different object raises `AlreadyExists`."""
        check_size(f"{self.location}/{name}", len(data))
        put = partial(self._bucket.put, name, data, use_multipart=False)
        if not exclusive:
            await self._run(name, put)
            return
        # obstore repeats a request whose reply was lost, and the first attempt then causes the
        # refusal. That attempt may also still be in progress, and may yet fail.
        for attempt in range(RETRIES):
            try:
                await self._run(name, partial(put, mode="create"))
            except AlreadyExists:
                try:
                    stored = await self.get(name)
                except NotFound:
                    await trio.sleep(FIRST_BACKOFF * 2**attempt)
                    continue
                if stored != data:
                    raise
            return
        raise StoreFailed(
            f"{self.location}/{name}: {self._server} is still busy with an earlier upload of this"
            " object; repeat the command"
        )

    async def get(self, name: str) -> bytes:
        """See `ObjectStore`."""
        data, size = await self.get_start(name)
        check_size(f"{self.location}/{name}", size)
        return data

    async def get_range(self, wanted: ObjectRange) -> bytes:
        """Read a range of an object."""
        get = partial(self._bucket.get_range, wanted.name, start=wanted.start, end=wanted.end)
        return bytes(await self._run(wanted.name, get))

    async def get_start(self, name: str) -> tuple[bytes, int]:
        """Return an object and its size, but only the start of one that `get` would refuse."""

        def download() -> tuple[bytes, int]:
            reply = self._bucket.get(name)
            size = reply.meta["size"]
            if size > inputs.BACKUP_OBJECT.size:
                return bytes(self._bucket.get_range(name, start=0, end=min(size, PART_SIZE))), size
            return bytes(reply.bytes()), size

        try:
            return await self._run(name, download)
        except (StoreFailed, Unreachable) as e:
            failure = e
        once = await self._run(name, lambda: self._client(0))
        try:
            size = await self._run(name, lambda: once.head(name)["size"])
        except DfsError:
            size = 0
        if not 0 < size <= inputs.BACKUP_OBJECT.size:
            raise failure

        async def fetch(wanted: ObjectRange) -> bytes:
            get = partial(once.get_range, wanted.name, start=wanted.start, end=wanted.end)
            return bytes(await self._run(wanted.name, get))

        whole = ObjectRange(name, 0, size)
        return await DecayedObject(self.location, whole, fetch, self._some_objects).read(), size

    async def _some_objects(self) -> dict[str, int]:
        page = await self._run("", lambda: [*next(self._bucket.list(chunk_size=PAGE), ())])
        return {entry["path"]: entry["size"] for entry in page}

    async def list(self, folder: str) -> StoreListing:
        """See `ObjectStore`."""
        found = await self._run(folder, lambda: self._bucket.list_with_delimiter(folder or None))
        return StoreListing(
            {entry["path"].rpartition("/")[2]: entry["size"] for entry in found["objects"]},
            [path.rpartition("/")[2] for path in found["common_prefixes"]],
        )

    async def scan(self, folder: str, visit: VisitPage) -> None:
        """See `ObjectStore`. It also takes time for the objects in subfolders."""
        pages = await self._run(folder, lambda: self._bucket.list(folder or None, chunk_size=PAGE))
        more = True
        while more:
            page = await self._run(folder, lambda: [*next(pages, ())])
            more = bool(page)
            found = ((entry["path"].rpartition("/"), entry["size"]) for entry in page)
            await visit({name: size for (above, _, name), size in found if above == folder})

    async def delete(self, folder: str, names: Sequence[str]) -> None:
        """See `ObjectStore`."""
        if names:
            await self._run(folder, lambda: self._bucket.delete([f"{folder}/{n}" for n in names]))

    async def _run[T](self, name: str, work: Callable[[], T]) -> T:
        where = f"{self.location}/{name}"
        try:
            return await run_blocking(where, work)
        except self._errors as e:
            raise self._translated(where, e) from e
        except BaseException as e:
            if type(e).__name__ != "PanicException":  # Rust's panic has no importable class.
                raise
            raise ConfigError(f"{where}: the request is invalid; check the AWS_* variables") from e

    def _translated(self, where: str, error: Exception) -> DfsError:
        # obstore reports most failures with one class, so the S3 error code comes from the reply.
        if not (reply := _REPLY.search(str(error))):
            return Unreachable(
                f"{where}: the request to {self._server} failed ({_summary(error)}); check the"
                " network, AWS_ENDPOINT_URL and AWS_REGION"
            )
        code, message = reply.groups()
        details = message or "no details"
        if code == "NoSuchKey":
            return NotFound(f"{where} does not exist")
        if code == "NoSuchBucket":
            return ConfigError(f"{self.location}: {self._server} has no such bucket; create it")
        if code in ("PreconditionFailed", "ConditionalRequestConflict"):
            return AlreadyExists(
                f"another upload has written {where}: if that was an interrupted attempt of this"
                " command, repeat the command; otherwise choose another prefix"
            )
        if code == "NotImplemented":
            return StoreFailed(
                f"{where}: {self._server} replied {code}: {details}; if it lacks"
                " the conditional writes that `dfs send` needs, use `dfs backup`"
            )
        if code in _REFUSALS:
            return Forbidden(
                f"{where}: {self._server} refused access ({code}); check AWS_ACCESS_KEY_ID,"
                " AWS_SECRET_ACCESS_KEY and the permissions of the bucket"
            )
        return StoreFailed(f"{where}: {self._server} replied {code}: {details}")


def _summary(error: Exception) -> str:
    """Return the cause in an error of obstore, without the request and the debug output."""
    first_line, _, _ = str(error).partition("\n")
    _, _, cause = first_line.rpartition(" - ")
    return cause[:200]


class _Access(TypedDict, total=False):
    access_key_id: str
    secret_access_key: str
    endpoint: str


def has_credentials() -> bool:
    """Whether the environment has keys for a bucket, or allows those of an IAM role."""
    load_variables()
    has_keys = all(map(usertext.variable, ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")))
    return has_keys or usertext.switched_on(INSTANCE_CREDENTIALS)


def _config(location: str) -> _Access:
    """Return the settings that obstore may not take from the environment unchecked."""
    for name in _IN_HEADERS:  # obstore panics on malformed values instead of raising an error.
        if not re.fullmatch(r"[!-~]*", os.environ.get(name, "")):
            raise ConfigError(f"{name} contains white space or a non-ASCII character: remove it")
    config: _Access = {}
    key, secret = map(usertext.variable, ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    if key and secret:
        config = {"access_key_id": key, "secret_access_key": secret}
    elif not usertext.switched_on(INSTANCE_CREDENTIALS):  # obstore would ask the metadata service
        raise ConfigError(
            f"{location} needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set"
            f" {INSTANCE_CREDENTIALS}=1 to use the IAM role of this machine or pod"
        )
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"):
        if (endpoint := os.environ.get(name)) is not None:
            match = _ENDPOINT.fullmatch(endpoint)
            if not match or int(match["port"] or 0) > 65535:
                raise ConfigError(f"{name} must be a URL such as https://s3.example.com:9000")
            return config | {"endpoint": endpoint}
    return config

"""The cache of access keys, with the errors of S3."""

from dfs.auth.access_keys import AccessKey
from dfs.auth.grants import Grants
from dfs.errors import DfsError
from dfs.gateway.key_cache import UNREADABLE, GatewayKeyCache
from dfs.s3.errors import S3Error


class AccessKeyCache(GatewayKeyCache):
    """Holds the keys that S3 clients have used recently."""

    async def find(self, key_id: str) -> tuple[AccessKey, Grants | None]:
        """Return a key in any state, and its user's record; raises `S3Error`."""
        try:
            found = await self.lookup(key_id)
        except DfsError as e:
            raise S3Error("ServiceUnavailable", UNREADABLE) from e
        if found is None:
            raise S3Error(
                "InvalidAccessKeyId",
                "The access key does not exist. Create one with `dfs user key add`.",
            )
        return found

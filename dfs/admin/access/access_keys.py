"""Creates, finds and removes the access keys of users. All of this requires operator access."""

from dfs.admin.newest_records import NewestRecords
from dfs.admin.restore_marks import prevent_revival
from dfs.auth.access_keys import KEY_ID, PREFIX, USE_PREFIX, AccessKey, KeyState
from dfs.auth.grants import PREFIX as USER_PREFIX
from dfs.auth.grants import Grants, check_name, merge_siblings
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV, TIMEOUT
from dfs.errors import InvalidArgument, NotFound


class AccessKeyStore:
    """The access keys of one cluster."""

    def __init__(
        self, cluster: Cluster, timeout: float = TIMEOUT, *, without_quorum: bool = False
    ) -> None:
        """Use an open connection. `timeout` limits each request, in seconds.

        With `without_quorum`, `find` and `grants` settle for one replica if no quorum answers.
        They never return an older state than they have returned before.
        """
        self._clock = cluster.clock
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=timeout)
        self._read = NewestRecords(cluster, timeout).get if without_quorum else self._kv.get

    async def add(self, user: str) -> AccessKey:
        """Create a key for a user; raises `NotFound`, or `InvalidArgument` after the expiry."""
        grants = await self._existing(user)
        key = AccessKey.generate(user, grants.newest_credential, self._clock.time_ns())
        if key.state(grants, key.created) == "expired":
            raise InvalidArgument(
                f"the grants of user {user} have expired: extend them with"
                f" `dfs user grant {user} --expires TIME`"
            )
        await self._kv.put(PREFIX + key.id.encode(), key.encode())
        return key

    async def find(self, key_id: str) -> AccessKey | None:
        """Return the key with this ID, in any state."""
        if not KEY_ID.fullmatch(key_id):
            return None
        value = (await self._read(PREFIX + key_id.encode())).value
        return None if value is None else AccessKey.decode(value)

    async def grants(self, user: str) -> Grants | None:
        """Return a user's current record, or None if there is no such user."""
        check_name(user)
        return merge_siblings((await self._read(USER_PREFIX + user.encode())).values)

    async def list(self, user: str | None = None) -> dict[AccessKey, KeyState]:
        """Return the keys of one user or of all users, ordered by user and age."""
        keys = [AccessKey.decode(e.value) async for e in self._kv.scan(PREFIX) if e.value]
        keys = [key for key in keys if user in (None, key.user)]
        if user is not None and not keys:
            await self._existing(user)
        keys.sort(key=lambda key: (key.user, key.created))
        grants = {name: await self.grants(name) for name in {key.user for key in keys}}
        return {key: key.state(grants[key.user], self._clock.time_ns()) for key in keys}

    async def remove(self, key_id: str) -> AccessKey:
        """Delete a key and return it; raises `NotFound`."""
        key = await self.find(key_id)
        if key is None:
            raise NotFound(f"there is no access key {key_id!r}: `dfs user key list` lists the keys")
        await prevent_revival(self._kv, PREFIX + key.id.encode())
        for prefix in (PREFIX, USE_PREFIX):
            while (entry := await self._kv.get(prefix + key.id.encode())).values:
                await self._kv.delete(entry.key, context=entry.context)
        return key

    async def _existing(self, user: str) -> Grants:
        grants = await self.grants(user)
        if grants is None:
            raise NotFound(f"there is no user {user}: `dfs user list` lists the users")
        return grants

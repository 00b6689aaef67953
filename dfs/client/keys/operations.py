"""Reads, writes and scans of keys, inside and outside keyspaces."""

import math
from collections.abc import AsyncGenerator, Iterable
from typing import NamedTuple, Unpack

from dfs.base.backoff import backoff
from dfs.base.codec import pack
from dfs.base.ids import USER_SPACE
from dfs.client import kv
from dfs.client.keys.conditions import WriteCondition
from dfs.client.keys.cursor import ScanCursor, not_a_cursor
from dfs.client.keys.key_range import KeyRange
from dfs.client.keys.keyspace_client import (
    REDIRECTS,
    KeyspaceClient,
    dropped_meanwhile,
    refuse_quorum_options,
)
from dfs.client.kv import Entry, KvCall, Options, as_bytes, checked_key, checked_value
from dfs.client.kv_contexts import covers, seal, unseal
from dfs.cluster.keyspaces import (
    ACTIVE,
    ADD,
    DELETE,
    DROPPING,
    INCREMENT,
    OPERATIONS,
    PUT,
    REMOVE,
    STRICT,
    Keyspace,
    KeyspaceCatalog,
    check_increment,
    check_members,
    check_request_id,
)
from dfs.errors import (
    Busy,
    DfsError,
    DiskFull,
    Forbidden,
    InvalidArgument,
    NotHome,
    StaleEpoch,
    VolumeDeleted,
    WrongKeyspace,
)
from dfs.wire.methods import kv_rpc
from dfs.wire.methods.kv_rpc import NO_OPTIONS, KvRequestOptions

MAX_PAGE = 1000  # entries
PAGE_BYTES = 4 << 20  # of keys and values, at which the page of a range ends
_OPTIONS = {*Options.__annotations__, "resent"}  # An import asks for the room of a resend.
_NOT_APPLIED = (Busy, NotHome, StaleEpoch)  # errors that a coordinator raises only before a write
_REFUSED = (
    InvalidArgument,
    Forbidden,
    WrongKeyspace,
)  # likewise, but no other node would accept it


class KeyPage(NamedTuple):
    """A part of a scan. `cursor` continues it, and is b"" at the end. A page can be empty."""

    entries: list[Entry]
    cursor: bytes


class TypedKeyClient(KeyspaceClient):
    """The base class of `KeyStore`, with its reads, writes and scans."""

    # -------------------------------------------------------------------------------------- reads

    async def get(self, key: bytes, **options: Unpack[Options]) -> Entry:
        """Read a key. A counter has one value, in decimal, and a set has its sorted members.

        Raises `NoQuorum`, `Unreachable`, `Forbidden` or `InvalidArgument`.
        """
        key = checked_key(key, _public(options))

        async def read(keyspace: Keyspace | None) -> Entry:
            if keyspace is not None and keyspace.type == STRICT:
                keyspace = await self._current(keyspace, options)
                return await self._strict().get(keyspace, key)
            entry = await self._get(key, _naming(keyspace, options))
            if keyspace is not None:
                entry.info["type"] = keyspace.type
            return entry

        return await self._routed(key, read)

    async def scan(
        self,
        prefix: bytes = b"",
        *,
        start: bytes | None = None,
        end: bytes | None = None,
        reverse: bool = False,
        limit: int | None = None,
        **options: Unpack[Options],
    ) -> AsyncGenerator[Entry]:
        """Yield the entries whose keys start with `prefix`, but at most `limit`.

        Within one group of an ordered keyspace, the entries are in key order and come from one
        partition. Any other scan is in hash order, and raises `InvalidArgument` for these:

        - `start`, `end`: whole keys that begin with the prefix. The scan covers
          `start <= key < end`, in either direction. If both begin with the group, the prefix can be
          omitted.
        - `reverse`: begin with the greatest key.

        A key that exists during the whole scan is returned exactly once. The scan raises
        `KeyspaceChanged` if a keyspace is dropped of which it has read only a part.
        """
        if limit is not None and (type(limit) is not int or limit < 1):
            raise InvalidArgument(f"a limit must be at least 1, not {limit!r:.60}")
        cursor = b""
        left = limit or math.inf
        while True:
            size = int(min(left, kv.PAGE))
            entries, cursor = await self.page(
                prefix, cursor, size, start=start, end=end, reverse=reverse, **options
            )
            for entry in entries:
                yield entry
            left -= len(entries)
            if not cursor or not left:
                return

    async def page(
        self,
        prefix: bytes = b"",
        cursor: bytes = b"",
        limit: int = kv.PAGE,
        *,
        start: bytes | None = None,
        end: bytes | None = None,
        reverse: bool = False,
        **options: Unpack[Options],
    ) -> KeyPage:
        """Return up to `limit` entries of a `scan`, after the `cursor` of the previous page.

        Within a group, only the last page is short, unless a page reaches 4 MiB or spends half the
        timeout on passing over deleted keys.
        """
        wanted = KeyRange.of(prefix, start, end, reverse)
        if type(limit) is not int or not 0 < limit <= MAX_PAGE:
            raise InvalidArgument(f"a page must have 1 to {MAX_PAGE} keys, not {limit!r:.60}")
        kv.check_level(_public(options))
        position = ScanCursor.decode(cursor)
        if not (position.part.startswith(wanted.prefix) or wanted.prefix.startswith(position.part)):
            raise not_a_cursor()
        for _ in range(REDIRECTS):
            try:
                return await self._page_of(wanted, position, limit, options)
            except WrongKeyspace, VolumeDeleted:  # A keyspace has come or gone.
                self._learn(wanted.prefix, [])
        return await self._page_of(wanted, position, limit, options)

    async def _page_of(
        self, wanted: KeyRange, cursor: ScanCursor, limit: int, options: Options
    ) -> KeyPage:
        prefix = wanted.prefix
        keyspace = self._known.find(prefix)
        if not (keyspace and keyspace.group_of(prefix) and cursor.keyspace in (b"", keyspace.id)):
            found = [k for k in await self.find_keyspaces(prefix) if k.state != DROPPING]
            if cursor.keyspace and all(k.id != cursor.keyspace for k in found):
                raise dropped_meanwhile(cursor.part)
            keyspace = KeyspaceCatalog(found).find(prefix)
            if keyspace is None or not keyspace.group_of(prefix):
                if wanted.needs_order:
                    raise wanted.refusal(keyspace)
                return await self._page_of_part(prefix, found, cursor, limit, options)
        return await self._page_of_group(keyspace, wanted, cursor, limit, options)

    async def _page_of_group(
        self, keyspace: Keyspace, wanted: KeyRange, cursor: ScanCursor, limit: int, options: Options
    ) -> KeyPage:
        """A node bounds the work of a request, so a page may need several to pass dead keys."""
        bounds = wanted.start or b"", wanted.end, wanted.reverse
        given: KvRequestOptions = {**_naming(keyspace, options), "range": bounds}
        prefix = wanted.prefix
        group = keyspace.group_of(wanted.prefix)
        clock = self.cluster.clock
        after = cursor.after
        entries: list[Entry] = []
        size = 0
        until = clock.monotonic() + self.timeout / 2
        while True:
            more, after = await self._page(prefix, after, limit - len(entries), given, group)
            for entry in more:
                entry.info["type"] = keyspace.type
                size += len(entry.key) + sum(map(len, entry.values))
            entries += more
            if not after:
                return KeyPage(entries, b"")
            if len(entries) == limit or size >= PAGE_BYTES or clock.monotonic() >= until:
                return KeyPage(entries, ScanCursor(keyspace.prefix, after, keyspace.id).encode())

    async def _page_of_part(
        self, prefix: bytes, found: list[Keyspace], cursor: ScanCursor, limit: int, options: Options
    ) -> KeyPage:
        parts: dict[bytes, Keyspace | None] = {keyspace.prefix: keyspace for keyspace in found}
        if not any(prefix.startswith(k.prefix) and k.state == ACTIVE for k in found):
            parts[b""] = None
        left = sorted(name for name in parts if name >= cursor.part)
        if not left:
            return KeyPage([], b"")
        keyspace = parts[left[0]]
        after = cursor.after if left[0] == cursor.part else b""
        if keyspace is not None and keyspace.type == STRICT and prefix.startswith(keyspace.prefix):
            refuse_quorum_options(keyspace, options)  # In a wider scan, they apply to the rest.
        prefix = max(prefix, left[0], key=len)
        if keyspace is not None and keyspace.type == STRICT:
            entries, after = await self._strict().page(keyspace, prefix, after, limit)
        else:
            entries, after = await self._page(prefix, after, limit, _naming(keyspace, options))
            if keyspace is not None:
                for entry in entries:
                    entry.info["type"] = keyspace.type
        if after:
            begun = keyspace.id if keyspace else b""
            return KeyPage(entries, ScanCursor(left[0], after, begun).encode())
        return KeyPage(entries, ScanCursor(left[1]).encode() if left[1:] else b"")

    # ------------------------------------------------------------------------------------- writes

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        context: bytes | None = None,
        ttl: float | None = None,
        if_version: str | None = None,
        if_absent: bool = False,
        **options: Unpack[Options],
    ) -> Entry:
        """Write a value; see `KV.put`. The further arguments need a keyspace.

        - `ttl`: the seconds until the value expires. `math.inf` overrides the keyspace's default.
        - `if_version`, `if_absent`: conditions, which only strict keyspaces accept. The version "*"
          matches any value. There, a `context` is a condition too: the key must be unchanged.

        Also raises `QuotaExceeded` or `ConditionFailed`.
        """
        condition = WriteCondition.of(if_version, if_absent=if_absent)
        return await self._put(key, checked_value(key, value), context, ttl, condition, options)

    async def delete(
        self,
        key: bytes,
        *,
        context: bytes | None = None,
        if_version: str | None = None,
        **options: Unpack[Options],
    ) -> Entry:
        """Delete the values that `context` covers (default: those that a read returns now).

        It works for every type. `if_version`, the result and the errors are those of `put`.
        """
        return await self._put(key, None, context, None, WriteCondition.of(if_version), options)

    async def _put(
        self,
        key: bytes,
        value: bytes | None,
        context: bytes | None,
        ttl: float | None,
        condition: WriteCondition | None,
        options: Options,
    ) -> Entry:
        key = checked_key(key, _public(options))
        operation = DELETE if value is None else PUT

        async def write(keyspace: Keyspace | None) -> Entry:
            if keyspace is not None and keyspace.type == STRICT:
                keyspace = await self._current(keyspace, options)
                wanted = WriteCondition.with_context(condition, key, context)
                return await self._strict().write(keyspace, key, value, ttl, wanted)
            if condition is not None:
                await self._refuse(key, keyspace, "a condition needs a strict keyspace")
            if keyspace is None:
                if ttl not in (None, math.inf):
                    await self._refuse(key, None, "only the keys of a keyspace can expire")
                return await self._write(key, value, context, {**NO_OPTIONS, **options})
            entry = await self._write(
                key, value, context, await self._writing(key, keyspace, operation, ttl, options)
            )
            entry.info["type"] = keyspace.type
            return entry

        return await self._routed(key, write)

    async def increment(
        self,
        key: bytes,
        amount: int = 1,
        *,
        ttl: float | None = None,
        request_id: str | None = None,
        **options: Unpack[Options],
    ) -> int:
        """Add to a counter, and return the sum that the coordinator knows afterwards.

        Concurrent calls can return the same sum. Raises the errors of `put`.

        - `ttl`: the counter expires at the latest after these seconds. It replaces the keyspace's
          default for a new counter, and never postpones the expiry of an existing one.
        - `request_id`: a unique text, such as a UUID. All calls with this ID and key count once,
          so the client resends the call, and you can repeat it after an error. Another amount with
          the same ID raises `InvalidArgument`.

        Without an ID, the call is applied at most once, and repeating it after an error with
        `outcome_unknown` can count twice.
        """
        key = checked_key(key, _public(options))
        check_increment(amount)
        identified: KvRequestOptions = {**NO_OPTIONS, **options}
        if request_id is not None:
            check_request_id(request_id)
            identified["request_id"] = request_id

        async def write(keyspace: Keyspace | None) -> int:
            given = await self._writing(key, keyspace, INCREMENT, ttl, identified)
            return await self._increment(key, amount, given)

        return await self._routed(key, write)

    async def _increment(self, key: bytes, amount: int, options: KvRequestOptions) -> int:
        """Send an increment until it is done. After an unknown outcome, that needs a request ID."""
        deadline = self._deadline()
        clock = self.cluster.clock
        full = set[int]()
        may_resend = "request_id" in options
        failures = 0
        unanswered = 0
        while True:
            node = None
            try:
                node, seen = await self._coordinator_of_increment(key, options, failures, deadline)
                given: KvRequestOptions = {**options, "request": self.cluster.random.randbytes(16)}
                request = kv_rpc.KvPutRequest(
                    USER_SPACE, key=key, value=pack(amount), context=seen, options=given
                )
                left = max(deadline - clock.monotonic(), 0.001)
                limit = backoff(unanswered // 2, kv.ATTEMPT_TIMEOUT, left) if may_resend else left
                reply = await self._attempt(node, kv_rpc.PUT, request, limit)
                return int(reply.context)  # The sum takes the place of the context.
            except DfsError as e:
                is_full = isinstance(e, DiskFull) and not e.details
                is_unknown = not (node is None or is_full or isinstance(e, _NOT_APPLIED + _REFUSED))
                unanswered += is_unknown
                e.outcome_unknown = unanswered > 0
                if node is None or isinstance(e, _REFUSED) or (is_full and node in full):
                    raise
                self._note_failure(node, e)
                if is_unknown and not may_resend:
                    raise
                full |= {node} if is_full else set()
                await self._pause(failures := failures + 1, deadline)
                if clock.monotonic() >= deadline:
                    raise

    async def _coordinator_of_increment(
        self, key: bytes, options: KvRequestOptions, skipped: int, deadline: float
    ) -> tuple[int, bytes]:
        """A read finds a live coordinator, and shows it the writes that it has missed."""
        given: KvRequestOptions = {**options, "eventual": True}
        given.pop("request_id", None)
        request = kv_rpc.KvGetRequest(USER_SPACE, key=key, options=given)
        reply = await self._call(KvCall(kv_rpc.GET, request, deadline, skipped=skipped), key)
        return reply.info["coordinator"], reply.context

    async def add(
        self, key: bytes, *members: bytes, ttl: float | None = None, **options: Unpack[Options]
    ) -> None:
        """Add members to a set. Each expires after `ttl`. Raises the errors of `put`.

        An addition wins over a concurrent removal of the same member.
        """
        await self._change_set(key, ADD, members, None, ttl, options)

    async def remove(
        self, key: bytes, *members: bytes, context: bytes | None = None, **options: Unpack[Options]
    ) -> None:
        """Remove members from a set. Raises the errors of `put`.

        With the `context` of an earlier `get`, a member stays if it was added again since.
        """
        await self._change_set(key, REMOVE, members, context, None, options)

    async def _change_set(
        self,
        key: bytes,
        operation: str,
        members: Iterable[bytes],
        context: bytes | None,
        ttl: float | None,
        options: Options,
    ) -> None:
        key = checked_key(key, _public(options))
        listed = tuple(as_bytes(member, "member") for member in members)
        check_members(listed)
        earlier = b"" if context is None else unseal(key, as_bytes(context, "context"))

        async def write(keyspace: Keyspace | None) -> None:
            given = await self._writing(key, keyspace, operation, ttl, options)
            # Even with a context, the read brings the coordinator's copy up to date.
            current = await self._read(key, {**given, "eventual": True}, self._deadline())
            if not covers(current.context, earlier):
                raise InvalidArgument(
                    f"the context of {key!r:.60} covers writes that the replicas within reach"
                    " lack: get the key again"
                )
            used = seal(key, current.context) if context is None else context
            await self._write(key, pack(listed), used, given)

        await self._routed(key, write)

    async def _writing(
        self,
        key: bytes,
        keyspace: Keyspace | None,
        operation: str,
        ttl: float | None,
        options: Options,
    ) -> KvRequestOptions:
        """Check a write to a leaderless keyspace, and return the options of all its attempts."""
        if keyspace is None or operation not in OPERATIONS[keyspace.type]:
            kinds = [kind for kind, names in OPERATIONS.items() if operation in names]
            await self._refuse(key, keyspace, f"{operation} needs the type {' or '.join(kinds)}")
        keyspace.lifetime(ttl)
        write = operation, ttl, self.cluster.clock.time_ns() // 1000
        return {**_naming(keyspace, options), "write": write}


def _public(options: Options) -> Options:
    """Refuse what is no option of a caller. A node might take it for a part of the protocol."""
    if unknown := options.keys() - _OPTIONS:
        raise InvalidArgument(
            f"this operation has no option {min(unknown)!r:.60}; the consistency options are"
            f" {', '.join(Options.__annotations__)}"
        )
    return options


def _naming(keyspace: Keyspace | None, options: Options) -> KvRequestOptions:
    given: KvRequestOptions = {**NO_OPTIONS, **options}
    if keyspace is not None:
        given["keyspace"] = keyspace.id
    return given

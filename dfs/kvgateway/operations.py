"""Translates between the requests of the HTTP API and the calls of a `KeyStore`.

A key can have several concurrent values, its *siblings*. A read returns a *context*, with which a
later write replaces exactly those values. A *strict* keyspace is linearizable, and alone supports
conditional writes. A *group* is a range of keys in an ordered keyspace that lies in one partition
(`dfs.cluster.keyspaces`).
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

import trio

from dfs.base.json_bytes import to_json
from dfs.client.keys.keyspace_client import KeyspaceStatus
from dfs.client.keys.store import KeyStore
from dfs.client.kv import Entry
from dfs.client.kv_contexts import to_text
from dfs.cluster import keyspaces
from dfs.cluster.keyspaces import ADD, COUNTER, INCREMENT, OPERATIONS, REMOVE, SET, SIBLINGS, STRICT
from dfs.errors import InvalidArgument
from dfs.kvgateway import routes
from dfs.kvgateway.auth import KvCaller
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.read_conditions import ReadCondition
from dfs.kvgateway.request import CONTEXT, IDEMPOTENCY_KEY, KvRequest, cursor_text, parse_update
from dfs.kvgateway.responses import KvResponse, empty_response, json_response, value_response

MAX_SCANS = 4  # pages that are read at once; each can take tens of MiB, and keeps all nodes busy
MAX_RANGES = 16  # the same within one group, which must not queue behind the slow scans
TYPE, EXPIRES = "Dfs-Type", "Dfs-Expires"


class KvHttpCall(NamedTuple):
    """An authenticated request. `read_body` may be called once."""

    request: KvRequest
    caller: KvCaller
    read_body: Callable[[], Awaitable[bytes]]


class KvOperations:
    """Runs the operations. They raise `KvHttpError` or `DfsError`."""

    def __init__(self, store: KeyStore) -> None:
        self._store = store
        self._scans = trio.Semaphore(MAX_SCANS, max_value=MAX_SCANS)
        self._ranges = trio.Semaphore(MAX_RANGES, max_value=MAX_RANGES)
        self._handlers = {
            routes.GET: self._get,
            routes.PUT: self._put,
            routes.DELETE: self._delete,
            routes.UPDATE: self._update,
            routes.SCAN: self._scan,
            routes.KEYSPACES: self._keyspaces,
        }

    async def run(self, route: routes.KvRoute, call: KvHttpCall) -> KvResponse:
        """Check the grant for the key or the prefix, and then run the operation."""
        if route is not routes.KEYSPACES:
            name = call.request.key or call.request.prefix()
            call.caller.require(route.name, name, write=route.writes)
        if not route.has_body and await call.read_body():
            raise KvHttpError("invalid_body", f"The operation {route.name} takes no body.")
        return await self._handlers[route](call)

    async def _get(self, call: KvHttpCall) -> KvResponse:
        condition = ReadCondition.of(call.request)
        entry = await self._store.get(call.request.key, **call.request.options())
        is_unchanged = condition.is_unchanged(entry)
        headers = _headers(entry)
        if not entry.values:
            raise KvHttpError("key_not_found", "The key has no value.", headers)
        if None not in entry.expires:  # None stands for a value that never expires.
            headers[EXPIRES] = f"{max(filter(None, entry.expires)):.3f}"
        if is_unchanged:
            return empty_response(headers, 304)
        if entry.type == COUNTER:
            return json_response(int(entry.values[0]), headers)
        if entry.type == SET or len(entry.values) > 1:
            status = 200 if entry.type == SET else 300  # Siblings are "Multiple Choices".
            return json_response([*map(to_json, entry.values)], headers, status)
        return value_response(entry.values[0], headers)

    async def _put(self, call: KvHttpCall) -> KvResponse:
        request = call.request
        key = request.key
        context = request.context()
        ttl = request.ttl()
        version = request.if_version()
        absent = request.if_absent()
        options = request.options()
        value = await call.read_body()
        async with self._explaining(key, keyspaces.PUT, conditional=bool(version or absent)):
            entry = await self._store.put(
                key,
                value,
                context=context,
                ttl=ttl,
                if_version=version,
                if_absent=absent,
                **options,
            )
        return empty_response(_headers(entry))

    async def _delete(self, call: KvHttpCall) -> KvResponse:
        request = call.request
        key = request.key
        context = request.context()
        version = request.if_version()
        async with self._explaining(key, keyspaces.DELETE, conditional=bool(version)):
            entry = await self._store.delete(
                key, context=context, if_version=version, **request.options()
            )
        return empty_response(_headers(entry))

    async def _update(self, call: KvHttpCall) -> KvResponse:
        request = call.request
        key = request.key
        context = request.context()
        ttl = request.ttl()
        options = request.options()
        operation, operand = parse_update(await call.read_body())
        if operation == REMOVE and ttl is not None:
            raise KvHttpError("invalid_parameter", "The operation remove takes no ttl.")
        if operation != REMOVE and context is not None:
            raise KvHttpError("invalid_header", f"The operation {operation} takes no {CONTEXT}.")
        if (request_id := request.request_id()) is not None and operation != INCREMENT:
            message = f"The operation {operation} takes no {IDEMPOTENCY_KEY}."
            raise KvHttpError("invalid_header", message)
        async with self._explaining(key, operation):
            if isinstance(operand, int):  # an increment
                total = await self._store.increment(
                    key, operand, ttl=ttl, request_id=request_id, **options
                )
                return json_response(total)
            if operation == ADD:
                await self._store.add(key, *operand, ttl=ttl, **options)
            else:
                await self._store.remove(key, *operand, context=context, **options)
        return empty_response({})

    @contextlib.asynccontextmanager
    async def _explaining(
        self, key: bytes, operation: str, *, conditional: bool = False
    ) -> AsyncIterator[None]:
        """Give a write that does not suit the key's keyspace a more specific error code."""
        try:
            yield
        except InvalidArgument as e:
            if e.outcome_unknown:
                raise
            keyspace = await self._store.keyspace_of(key)
            kind = keyspace.type if keyspace else SIBLINGS
            if conditional and kind != STRICT:
                raise KvHttpError("unsupported_condition", str(e)) from e
            if operation not in OPERATIONS[kind]:
                raise KvHttpError("wrong_type", str(e)) from e
            raise

    async def _scan(self, call: KvHttpCall) -> KvResponse:
        request = call.request
        prefix, start, end, reverse = request.key_range()
        cursor = request.cursor()
        limit = request.limit()
        options = request.options()
        in_group = self._store.is_known_group(prefix)
        await self._require_strict_grant(call.caller, prefix)
        async with self._slot(self._ranges if in_group else self._scans):
            page = await self._store.page(
                prefix, cursor, limit, start=start, end=end, reverse=reverse, **options
            )
        if in_group:  # The page may have found a strict keyspace in place of the ordered one.
            await self._require_strict_grant(call.caller, prefix)
        entries = [*map(_entry_json, page.entries)]
        return json_response({"entries": entries, "cursor": cursor_text(page.cursor) or None})

    async def _require_strict_grant(self, caller: KvCaller, prefix: bytes) -> None:
        """A strict scan passes over all keys, so its cursors are hashes of other users' keys."""
        if caller.may_read_all(b"") or self._store.is_known_group(prefix):
            return
        keyspace = await self._store.keyspace_of(prefix)
        if keyspace and keyspace.type == STRICT and not caller.may_read_all(keyspace.prefix):
            why = f"a scan needs a grant for the whole strict keyspace {keyspace.name}"
            caller.refuse(routes.SCAN.name, prefix, why)

    @contextlib.asynccontextmanager
    async def _slot(self, slots: trio.Semaphore) -> AsyncIterator[None]:
        with trio.move_on_after(self._store.timeout) as waiting:
            await slots.acquire()
        if waiting.cancelled_caught:
            message = f"The gateway is at its limit of {slots.max_value} concurrent scans: retry."
            raise KvHttpError("overloaded", message)
        try:
            yield
        finally:
            slots.release()

    async def _keyspaces(self, call: KvHttpCall) -> KvResponse:
        caller = call.caller
        visible = [s for s in await self._store.keyspaces() if caller.may_see(s.keyspace)]
        return json_response({"keyspaces": [_keyspace_json(s, caller) for s in visible]})


def _headers(entry: Entry) -> dict[str, str]:
    headers = {CONTEXT: to_text(entry.key, entry.context)}
    if entry.type:
        headers[TYPE] = entry.type
    if entry.version:
        headers["ETag"] = f'"{entry.version}"'
    return headers


def _entry_json(entry: Entry) -> dict[str, object]:
    return {
        "key": to_json(entry.key),
        "type": entry.type or None,
        "values": [*map(int, entry.values)]
        if entry.type == COUNTER
        else [*map(to_json, entry.values)],
        "expires": entry.expires,
        "context": to_text(entry.key, entry.context),
        "etag": f'"{entry.version}"' if entry.version else None,
    }


def _keyspace_json(status: KeyspaceStatus, caller: KvCaller) -> dict[str, object]:
    keyspace = status.keyspace
    whole = caller.may_read_all(keyspace.prefix)  # Otherwise the usage includes other users' keys.
    return {
        "prefix": to_json(keyspace.prefix),
        "type": keyspace.type,
        "state": keyspaces.STATE_NAMES[keyspace.state],
        "level": keyspace.level or None,
        "ttl": keyspace.ttl or None,
        "quota": keyspace.quota or None,
        "separator": to_json(keyspace.separator) or None,
        "used": status.used if whole else None,
        "entries": status.entries if whole else None,
    }

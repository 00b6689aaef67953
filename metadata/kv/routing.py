"""Turns a client's request for a key into a row, quorum options and a write, by the key's keyspace.

A request names the keyspace for which its client has prepared it, in the option `keyspace`. If that
is not the key's keyspace, the node refuses it with `WrongKeyspace`, which has the right one.
Clients thus need no catalog, and no write is applied under rules that its client did not expect.

A *row* is the store's key for an entry. `given` is the request's map of options, as the client has
sent it. A *plain* key belongs to no keyspace. `RECEIPTS` and `ORDERED` are successive versions of
the store's format (`format_switch.py`).
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from dfs.base.codec import unpack
from dfs.base.ids import USER_SPACE
from dfs.cluster import keyspaces
from dfs.cluster.keyspaces import (
    ACTIVE,
    COUNTER,
    CREATING,
    FREE_TOMBSTONES,
    LWW,
    MAX_SUFFIX,
    STRICT,
    Keyspace,
)
from dfs.errors import Busy, InvalidArgument, RemoteProtocolError, WrongKeyspace
from dfs.metadata.kv import receipts, versions
from dfs.metadata.kv.format_switch import NEWEST, ORDERED, RECEIPTS
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.kv.keyspaces.datatypes import NEVER, STAMP_EPOCH, KeyspaceWrite
from dfs.metadata.kv.keyspaces.keeper import KeyspaceKeeper
from dfs.metadata.kv.quorum import DEFAULTS, REQUEST_SIZE, QuorumOptions, defaults_with
from dfs.metadata.kv.replica import MAX_KEY, row_of
from dfs.wire.methods.kv_rpc import KvRequestOptions

MAX_AHEAD = 3600_000_000  # us by which the clock of a last-writer-wins client may be ahead
LAST_TOMBSTONES = 1 << 20  # bytes of tombstones that a keyspace may have on a nearly full disk


class KeyRoute(NamedTuple):
    """Where a key is stored, and the options for it."""

    row: bytes
    options: QuorumOptions
    keyspace: Keyspace | None


class KeyRouter:
    """The rules of one coordinator. `is_nearly_full` describes the local disk."""

    def __init__(
        self,
        keeper: KeyspaceKeeper,
        is_nearly_full: Callable[[], bool],
        format_in_use: Callable[[], int] = lambda: NEWEST,
    ) -> None:
        self._format_in_use = format_in_use
        self._keeper = keeper
        self._is_nearly_full = is_nearly_full

    def route(self, space: int, key: bytes, given: KvRequestOptions) -> KeyRoute:
        """Raises `InvalidArgument`, `WrongKeyspace`, or `Busy` if another node may succeed."""
        keyspace = self._keyspace(space, key, given)
        if keyspace is None:
            return KeyRoute(row_of(space, key), parse_options(given), None)
        _require_active(keyspace)
        suffix = key[len(keyspace.prefix) :]
        if len(key) > MAX_KEY:
            raise InvalidArgument(f"a key must be 1 to {MAX_KEY} bytes, not {len(key)}")
        if len(suffix) > MAX_SUFFIX:
            raise InvalidArgument(
                f"a key of keyspace {keyspace.name} can have {MAX_SUFFIX} bytes after the prefix,"
                f" not {len(suffix)}"
            )
        return KeyRoute(row_in(keyspace, key), parse_options(given, keyspace), keyspace)

    def scanned(self, space: int, prefix: bytes, given: KvRequestOptions) -> Keyspace | None:
        """The keyspace that a scan covers, or None for plain keys. Raises as `route` does.

        While a keyspace is being created, both scans are allowed. The creator needs the plain one.
        """
        found = self._keeper.catalog().find(prefix) if space == USER_SPACE else None
        if found is not None and found.state != ACTIVE and "keyspace" not in given:
            return None
        keyspace = self._keyspace(space, prefix, given)
        if keyspace is not None and keyspace.state != CREATING:
            _require_active(keyspace)
        return keyspace

    def _keyspace(self, space: int, key: bytes, given: KvRequestOptions) -> Keyspace | None:
        found = self._keeper.catalog().find(key) if space == USER_SPACE else None
        named = given.get("keyspace") if given else None
        if found is None:
            if named is None:
                return None
            raise WrongKeyspace(f"the keyspace of {key!r:.60} was dropped")
        # COMPAT(0.4): its clients name a keyspace by the whole first field of its record.
        if named not in (found.id, found.id + found.separator) or found.type == STRICT:
            _require_active(found)
            raise WrongKeyspace(
                f"{key!r:.60} belongs to keyspace {found.name}, which needs `dfs.connect` or the"
                " command of release 0.4 or later: upgrade this client",
                *found.record(),
            )
        return found

    def write(
        self, keyspace: Keyspace, value: bytes | None, given: KvRequestOptions
    ) -> KeyspaceWrite:
        """Check a write, whose option `write` is (operation, time to live, the client's clock)."""
        try:
            operation, ttl, stamp = given["write"]
            keyspace.require(operation)
            operands = _operands(operation, value)
        except (KeyError, TypeError, ValueError, RemoteProtocolError) as e:
            raise InvalidArgument(f"malformed write to keyspace {keyspace.name}: {e!r:.80}") from e
        now = self._keeper.now()
        lifetime = keyspace.lifetime(ttl)
        if type(stamp) is not int or (keyspace.type == LWW and stamp > now + MAX_AHEAD):
            raise InvalidArgument(
                "the client's clock is more than an hour ahead of the cluster, so its write would"
                f" beat later ones in keyspace {keyspace.name}: set the clock"
            )
        expires = NEVER if lifetime == math.inf else now + math.ceil(lifetime * 1e6)
        write = KeyspaceWrite(keyspace, operation, operands, now, expires, stamp - STAMP_EPOCH)
        if keyspace.type == COUNTER or "request_id" in given:
            write = write._replace(names_ttl=ttl is not None)
            write = self._counting(write, given.get("request_id"))
        if write.removes and self._is_nearly_full():
            # A last-writer-wins delete needs a tombstone even for a key that this node lacks.
            dead = self._keeper.ledger.of(ledger.tombstones_of(keyspace.id))
            spare = LAST_TOMBSTONES - dead.size if keyspace.type == LWW else 0
            return write._replace(room=max(0, spare))
        return self._within_quota(write) if keyspace.quota else write

    def _counting(self, write: KeyspaceWrite, request_id: str | None) -> KeyspaceWrite:
        """Add what a counter's write needs: the tag of its request ID, or `may_mark`."""
        in_use = self._format_in_use()
        if request_id is None:
            return write._replace(may_mark=in_use >= ORDERED)
        keyspaces.check_request_id(request_id)
        if write.operation != keyspaces.INCREMENT:
            raise InvalidArgument(f"only an increment takes a request ID, not {write.operation}")
        if in_use < RECEIPTS:  # Keyspaces need that format, so this node is new.
            raise Busy("this node has yet to learn the format of the key-value store: try again")
        if in_use < ORDERED:  # COMPAT(0.4)
            raise InvalidArgument(
                "a request ID needs the newest format of the key-value store: ask an operator to"
                " upgrade all metadata nodes and to run `dfs cluster upgrade`"
            )
        return write._replace(request_tag=receipts.tag_of(request_id.encode()))

    def _within_quota(self, write: KeyspaceWrite) -> KeyspaceWrite:
        """Tombstones are free up to a limit, so that deleting keys cannot fill the disks."""
        keyspace = write.keyspace
        live = self._keeper.usage(keyspace.id)
        dead = self._keeper.usage(ledger.tombstones_of(keyspace.id))
        if live is None or dead is None:  # No node has counted its rows yet.
            return write
        # Only removals may use the spare room for tombstones. If it is negative, the excess counts
        # against the quota for every write.
        spare = max(keyspace.quota, FREE_TOMBSTONES) - dead.size
        room = keyspace.quota - live.size + (spare if write.removes else min(0, spare))
        return write._replace(room=max(0, room), excess=max(0, -spare))


def row_in(keyspace: Keyspace, key: bytes) -> bytes:
    """The row of a key of a keyspace. Within a group, rows have the order of their keys."""
    partition = row_of(USER_SPACE, keyspace.placed_by(key))[:3]  # `r` and the partition
    return partition + bytes((ledger.SPACE,)) + keyspace.id + key[len(keyspace.prefix) :]


def _operands(operation: str, value: Any) -> tuple[bytes, ...]:
    if operation == keyspaces.DELETE:
        return ()
    if operation == keyspaces.INCREMENT:
        keyspaces.check_increment(amount := unpack(value))
        return (b"%d" % amount,)
    if operation != keyspaces.PUT:
        keyspaces.check_members(members := unpack(value))
        return tuple(members)
    if len(value) > versions.MAX_VALUE:
        raise InvalidArgument(f"a value must be at most {versions.MAX_VALUE} bytes")
    return (value,)


def _require_active(keyspace: Keyspace) -> None:
    if keyspace.state != ACTIVE:
        doing = "created" if keyspace.state == CREATING else "dropped"
        raise Busy(
            f"keyspace {keyspace.name} is being {doing}: try again; if that command was"
            f" interrupted, an operator must run `dfs kv drop {keyspace.name}`"
        )


def parse_options(given: KvRequestOptions, keyspace: Keyspace | None = None) -> QuorumOptions:
    """The quorum options of a request, with the default level of its keyspace."""
    if not given:
        return DEFAULTS
    if given.__class__ is not dict:
        raise InvalidArgument(f"options must be a map, not {given!r:.60}")
    if keyspace is not None:
        given = given.copy()
        given.pop("keyspace", None)
        given.pop("write", None)
        given.pop("request_id", None)
        if keyspace.level and given.get("level") is None:
            given["level"] = keyspace.level
    if len(given) == 1:
        request = given.get("request")
        if request.__class__ is bytes and len(request) == REQUEST_SIZE:
            return defaults_with(request)
    return QuorumOptions(given) if given else DEFAULTS

"""The mutants of the scenario `keyspaces`. Each breaks one rule."""

from typing import Any

from dfs.client.keys.definitions import KeyspaceAdmin
from dfs.client.keys.operations import TypedKeyClient
from dfs.cluster.keyspaces import REMOVE
from dfs.errors import DfsError
from dfs.metadata.kv import receipts
from dfs.metadata.kv.keyspaces import counters, datatypes, increment_ids, ledger
from dfs.metadata.kv.keyspaces.cluster_time import ClusterTime
from dfs.metadata.kv.keyspaces.datatypes import NEVER
from dfs.metadata.kv.keyspaces.keeper import KeyspaceKeeper
from dfs.metadata.kv.keyspaces.ledger import KeyspaceLedger
from dfs.metadata.kv.routing import KeyRouter
from dfs.testing.simulator.wrapping import Wrapper


async def _resend(real: Any, *args: Any) -> Any:
    try:
        return await real(*args)
    except DfsError as e:
        if not e.outcome_unknown:
            raise
    return await real(*args)


async def _deny(real: Any, *args: Any) -> Any:
    try:
        return await real(*args)
    except DfsError as e:
        e.outcome_unknown = False
        raise


def _remove_unseen(real: Any, write: Any, own: Any, seen: Any, *rest: Any) -> Any:
    return real(write, own, own[0] if write.operation == REMOVE else seen, *rest)


def _tag_of_attempt(real: Any, write: Any, own: Any, seen: Any, origin: Any, *rest: Any) -> Any:
    return real(write, own, seen, origin._replace(tag=origin.tag + rest[0]), *rest)


def _ignore_stamp(real: Any, write: Any, own: Any, seen: Any, *rest: Any) -> Any:
    return real(write, own, tuple(entry for entry in seen if entry[0] != datatypes.STAMP), *rest)


def _only_when_new(real: Any, *args: Any) -> Any:
    return real(*args)._replace(names_ttl=False)


def _renew(real: Any, call: Any, own: Any, *rest: Any) -> Any:
    if call.names_ttl:
        lasting = [(*s[:2], counters._value(NEVER, None, counters._runs([s]))) for s in own[1]]
        own = (own[0], tuple(lasting), *own[2:])
    return real(call, own, *rest)


def _count_tombstones(real: Any, usage: KeyspaceLedger, account: bytes) -> ledger.RowUsage:
    live = real(usage, account)
    dead = real(usage, ledger.tombstones_of(account))
    return ledger.RowUsage(live.size + dead.size, live.rows + dead.rows)


def _any_amount(real: Any, call: Any, own: Any, *rest: Any) -> Any:
    is_known = call.tag and increment_ids.amounts_of(counters.CounterState(own).logs, call.tag)
    return own if is_known else real(call, own, *rest)


async def _scan_once(real: Any, admin: KeyspaceAdmin, new: Any) -> None:
    if "scanned" not in vars(admin):
        vars(admin)["scanned"] = True
        await real(admin, new)


BROKEN: dict[str, tuple[str, Wrapper]] = {
    "resent_increment": (
        "the client repeats an increment without a request ID whose outcome is unknown",
        (TypedKeyClient, "_increment", _resend),
    ),
    "certain_failure": (
        "the client reports every failed increment as not applied",
        (TypedKeyClient, "_increment", _deny),
    ),
    "old_total": (
        "an increment beside a delete brings back the old total, as in release 0.4",
        (counters, "split_context", lambda real, data: ((), real(data)[1])),
    ),
    "ignored_ttl": (
        "the time to live of an increment applies only to a new counter, as in release 0.4",
        (KeyRouter, "write", _only_when_new),
    ),
    "postponed_expiry": (
        "the time to live of an increment postpones the expiry of its counter",
        (counters, "increment", _renew),
    ),
    "hidden_conflict": (
        "equal values of concurrent calls show as one, as in release 0.4",
        (receipts, "tags_by_dot", lambda *_: {}),
    ),
    "counted_tombstones": (
        "expired keys count towards the usage, as in release 0.4",
        (KeyspaceLedger, "of", _count_tombstones),
    ),
    "shown_attempts": (
        "each attempt of a resent put shows as a sibling",
        (receipts, "tags_by_dot", lambda real, logs: {dot: dot for dot in real(logs)}),
    ),
    "counted_twins": (
        "a request ID counts once for each coordinator that has not seen it",
        (increment_ids, "surplus", lambda *_: []),
    ),
    "any_amount": (
        "a known request ID is accepted with another amount",
        (counters, "increment", _any_amount),
    ),
    "removal_wins": (
        "a removal also removes the additions that its caller has not seen",
        (datatypes, "apply", _remove_unseen),
    ),
    "second_addition": (
        "a resent addition is a second one, which a removal of the first does not affect",
        (datatypes, "_change_set", _tag_of_attempt),
    ),
    "clock_only": (
        "the timestamp of a last-writer-wins call ignores those that its caller has seen",
        (datatypes, "apply", _ignore_stamp),
    ),
    "own_clock": (
        "values expire by the clock of a single node",
        (ClusterTime, "now", lambda _real, time: time._clock.time_ns() // 1000),
    ),
    "two_clocks": (
        "a node trusts the earlier of two clocks that differ by days",
        (ClusterTime, "is_known", lambda _real, time: time.samples > 1),
    ),
    "late_expiry": (
        "reads return a value for a minute after its expiry",
        (datatypes, "settle", lambda real, kind, own, now: real(kind, own, now - 60_000_000)),
    ),
    "blank_member": (
        "a new member serves keys without the catalog of keyspaces",
        (KeyspaceKeeper, "load", lambda real, keeper, **_: real(keeper, is_new=False)),
    ),
    "single_scan": (
        "the creator of a keyspace looks for plain keys only before it reserves the prefix",
        (KeyspaceAdmin, "_require_empty", _scan_once),
    ),
    "kept_rows": (
        "the rows of a dropped keyspace stay",
        (KeyspaceLedger, "discards", lambda *_: False),
    ),
}

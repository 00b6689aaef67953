"""The mutants of the scenario `keys`. Most restore a behaviour of release 0.3."""

from typing import Any

from dfs.client import kv
from dfs.metadata.kv import receipts, versions
from dfs.metadata.kv.coordinator import MEMORY_AGE
from dfs.testing.simulator.wrapping import Wrapper


async def _coordinator_reads(
    real: Any, client: kv.KV, key: bytes, value: Any, context: Any, *rest: Any
) -> Any:
    call = await real(client, key, value, context or kv.BLIND, *rest)
    if context is None:
        call.args = call.args._replace(context=None)
    return call


def _tag_of_attempt(
    real: Any, logs: Any, actor: bytes, hlc: int, origin: Any, siblings: Any
) -> Any:
    if origin.resent:
        origin = origin._replace(tag=receipts.tag_of(actor + hlc.to_bytes(8)))
    return real(logs, actor, hlc, origin, siblings)


def _expiring(real: Any, logs: Any, actor: bytes, hlc: int, origin: Any, siblings: Any) -> Any:
    live = {sibling[1] for sibling in siblings}

    def recent(kept: bytes) -> bytes:
        each = (kept[at : at + receipts.SIZE] for at in range(0, len(kept), receipts.SIZE))
        dated = ((receipt, int.from_bytes(receipt[receipts.TAG_SIZE :])) for receipt in each)
        return b"".join(r for r, time in dated if time in live or time >= hlc - MEMORY_AGE * 1e6)

    logs = tuple((*log[:2], *map(recent, log[2:])) if log[0] == actor else log for log in logs)
    return real(logs, actor, hlc, origin, siblings)


def _whole_vector(_real: Any, register: versions.Register, *_: Any) -> bytes:
    return versions.encode_context(register[0])


async def _no_retry(
    real: Any, client: kv.KV, key: bytes, value: Any, context: Any, options: Any
) -> Any:
    if context is None:
        context = (await client.get(key, **options)).context
    return await real(client, key, value, context, options)


BROKEN: dict[str, tuple[str, Wrapper]] = {
    "late_context": (
        "as in 0.3, each coordinator reads the context of a plain write itself",
        (kv.KV, "_prepare", _coordinator_reads),
    ),
    "second_write": (
        "as in 0.3, a resend to another coordinator is a second write",
        (receipts, "record", _tag_of_attempt),
    ),
    "wide_context": (
        "as in 0.3, the context that a put returns covers all siblings",
        (versions, "context_after", _whole_vector),
    ),
    "any_key": (
        "as in 0.3, the library accepts the context of another key",
        (kv, "seal", lambda _real, _key, context: context),
    ),
    "no_retry": (
        "as in 0.3, a plain put fails if the key has too many siblings",
        (kv.KV, "_write", _no_retry),
    ),
    "short_receipt": (
        "a receipt is dropped after ten minutes",
        (receipts, "record", _expiring),
    ),
}

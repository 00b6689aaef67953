"""COMPAT(0.5): keeps older clients from drawing wrong conclusions about paged chunks.

They take every paged ID for a chunk with the cluster's replication factor. For another redundancy
class they ask the wrong servers, or ask for a stripe instead of its fragments. A refusal can do as
much harm as a misleading answer, because some commands take it for a dead disk. Each rule therefore
refuses only the answer that would mislead.
"""

from collections.abc import Callable, Iterable

from dfs.base.ids import is_paged, redundancy_of, scheme_of
from dfs.daemon.health import Health
from dfs.wire.older_callers import refusal_of_older_caller


def check_renewal(ids: Iterable[bytes]) -> None:
    """Refuse a touch that the client would count towards the wrong quorum."""
    _refuse_any(filter(_is_misread, ids))


def check_search(ids: Iterable[bytes], has: Callable[[bytes], bool]) -> None:
    """Refuse to say "absent" where the client would report a loss."""
    _refuse_any(i for i in ids if _is_misread(i) and not has(i))


def check_listing(ids: Iterable[bytes], health: Health) -> None:
    """Refuse a list in which the client would overlook fragments before it removes this server.

    A failed disk is listed anyway, because `dfs node disk` would otherwise give up its last copies.
    """
    if "DISK_FAILED" not in dict(health.problems()):
        _refuse_any(i for i in ids if is_paged(i) and scheme_of(i))


def _is_misread(chunk_id: bytes) -> bool:
    return is_paged(chunk_id) and redundancy_of(chunk_id) != 0


def _refuse_any(ids: Iterable[bytes]) -> None:
    for chunk_id in ids:
        raise refusal_of_older_caller(f"chunk {chunk_id.hex()[:16]}")

"""The kind of a session follows from the names that all releases send."""

import pytest

from dfs.client.session.naming import make_session_name
from dfs.volume.records.session_kinds import SessionKind, WorkerName, name_to_send, session_kind


@pytest.mark.parametrize("owner", ["", "\x1f", "\x1falice"])
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("geo-replication", SessionKind.GEO_WORKER),
        ("the collector", SessionKind.COLLECTOR),
        ("erasure conversion", SessionKind.YIELDING),
        ("volume create", SessionKind.CREATION),
        ("mount /m on a (process 7, since 2026-01-01 00:00:00 UTC)", SessionKind.MOUNT),
        (
            "dfs volume set on a (process 7, since 2026-01-01 00:00:00 UTC)",
            SessionKind.RECONFIGURATION,
        ),
        ("mountain", SessionKind.PROGRAM),
        ("", SessionKind.PROGRAM),
    ],
)
def test_a_released_name_has_its_kind_with_any_owner(name, owner, kind):
    assert session_kind(name + owner) is kind


@pytest.mark.parametrize("worker", WorkerName)
def test_a_program_that_is_named_like_a_worker_stays_a_program(worker):
    assert name_to_send(worker) == worker.value
    for chosen in (worker.value, f"{worker}\x1fx", make_session_name(worker.value, 10**18)):
        assert session_kind(name_to_send(chosen)) is SessionKind.PROGRAM

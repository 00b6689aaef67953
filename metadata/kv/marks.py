"""Marks: what a register remembers about an actor, even after the actor's values are gone.

A mark is `(actor, kind, hlc, payload)`. A register has at most one mark for each actor and kind,
and a merge keeps the greater one. Marks therefore grow only with the version vector, and leave with
the purged tombstone. Only counters have marks, and `keyspaces/counters.py` gives them their
meaning.
"""

RESET, EXPIRED, REQUESTS, SHORTENED = KINDS = range(4)

Mark = tuple[bytes, int, int, bytes]  # actor, kind, hlc, payload
Marks = tuple[Mark, ...]  # ascending


def join(a: Marks, b: Marks) -> Marks:
    """The greater mark of each actor and kind. `b` may be in any order."""
    if not b or a == b:
        return a
    return tuple({mark[:2]: mark for mark in sorted(a + b)}.values())


def of_kind(marks: Marks, wanted: int) -> dict[bytes, tuple[int, bytes]]:
    """The hlc and the payload of each actor's mark of one kind."""
    return {actor: (hlc, payload) for actor, kind, hlc, payload in marks if kind == wanted}


def check(marks: Marks, vector: dict[bytes, int]) -> None:
    """Raise `ValueError` or `TypeError` unless the marks are well-formed and in canonical order."""
    if marks.__class__ is not tuple or not marks:
        raise ValueError("no marks")
    before = (b"", 0)
    for actor, kind, hlc, payload in marks:
        if kind not in KINDS or hlc.__class__ is not int or payload.__class__ is not bytes:
            raise ValueError("a malformed mark")
        if (actor, kind) <= before or not 0 < hlc <= vector.get(actor, 0):
            raise ValueError("marks that are out of order, or that the vector has not seen")
        before = (actor, kind)

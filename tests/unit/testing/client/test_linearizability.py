"""The linearizability checker: right histories pass, wrong ones do not.

`RecordedCall` describes the operations. The number in a `create` is a token that identifies the
new file, and a `lookup` returns the token that it finds. "x" and "y" are clients.
"""

from random import Random

import pytest

from dfs.testing.client.linearizability import (
    DIRECTORY,
    EXCHANGE,
    FILE,
    NOREPLACE,
    OK,
    UNKNOWN,
    RecordedCall,
    apply,
    check,
    partitions,
)

A, B, C = b"a", b"b", b"c"
NO_FLAGS = 0


def op(client, what, result, *, during, **options):
    """A call that begins and returns at the two times in `during`."""
    called, returned = during
    return RecordedCall(client, what, result, called, returned, **options)


def volatile_op(client, what, result, **options):
    """A call that no fsync followed, so that it may be lost with the rest of its session."""
    return op(client, what, result, session="s", volatile=True, **options)


def file(name, *, token):
    return name, (token, FILE)


def directory(name, *, token):
    return name, (token, DIRECTORY)


def swap(name, *, expected, new):
    """A compare-and-swap of tokens. A new token of None deletes the key."""
    return "swap", name, new, expected


def linearizable(*history):
    verdict = check(history)
    assert verdict.undecided == 0
    return not verdict.violations


CREATE_A = op("x", ("create", A, 1), OK, during=(0, 1))


def test_an_empty_history_is_linearizable():
    assert linearizable()


RIGHT = {
    "in order": [CREATE_A, op("y", ("lookup", A), 1, during=(2, 3))],
    "a look that overlaps sees before or after": [
        op("x", ("create", A, 1), OK, during=(0, 10)),
        op("y", ("lookup", A), "ENOENT", during=(1, 2)),
        op("y", ("lookup", A), 1, during=(3, 4)),
    ],
    "overlapping calls in the other order": [
        op("x", ("create", A, 1), OK, during=(0, 10)),
        op("y", ("unlink", A), OK, during=(1, 9)),
        op("x", ("lookup", A), "ENOENT", during=(11, 12)),
    ],
    "one of two creates wins": [
        op("x", ("create", A, 1), "EEXIST", during=(0, 10)),
        op("y", ("create", A, 2), OK, during=(5, 15)),
    ],
    "renamed over": [
        CREATE_A,
        op("x", ("create", B, 2), OK, during=(2, 3)),
        op("x", ("rename", A, B, NO_FLAGS), OK, during=(4, 5)),
        op("y", ("lookup", A), "ENOENT", during=(6, 7)),
        op("y", ("lookup", B), 1, during=(6, 7)),
    ],
    "unknown, and it happened late": [
        op("x", ("create", A, 1), UNKNOWN, during=(0, 1)),
        op("y", ("lookup", A), "ENOENT", during=(2, 3)),
        op("y", ("lookup", A), 1, during=(4, 5)),
    ],
    "unknown, and it never happened": [
        op("x", ("create", A, 1), UNKNOWN, during=(0, 1)),
        op("y", ("create", A, 2), OK, during=(2, 3)),
        op("y", ("lookup", A), 2, during=(4, 5)),
    ],
    "a lost suffix": [
        op("x", ("create", A, 1), OK, during=(0, 1), session="s"),
        volatile_op("x", ("create", B, 2), OK, during=(2, 3)),
        volatile_op("x", ("rename", B, C, NO_FLAGS), OK, during=(4, 5)),
        volatile_op("x", ("lookup", C), 2, during=(6, 7)),
        op("y", ("lookup", A), 1, during=(8, 9)),
        op("y", ("lookup", B), 2, during=(8, 9)),
        op("y", ("lookup", C), "ENOENT", during=(8, 9)),
    ],
    "volatile, and not lost": [
        volatile_op("x", ("create", A, 1), OK, during=(0, 1)),
        op("y", ("lookup", A), 1, during=(2, 3)),
    ],
    "a delete that begins before the put that it removes": [
        op("x", ("assign", A, None), OK, during=(0, 10)),
        op("y", ("assign", A, 1), OK, during=(1, 2)),
        op("y", ("lookup", A), "ENOENT", during=(11, 12)),
    ],
    "a delete of an absent key": [op("x", ("assign", A, None), OK, during=(0, 1))],
    "one of two swaps wins": [
        CREATE_A,
        op("x", swap(A, expected=1, new=2), "ESTALE", during=(2, 5)),
        op("y", swap(A, expected=1, new=None), OK, during=(3, 6)),
    ],
}
WRONG = {
    "two swaps win": [
        CREATE_A,
        op("x", swap(A, expected=1, new=2), OK, during=(2, 5)),
        op("y", swap(A, expected=1, new=3), OK, during=(3, 6)),
    ],
    "a swap fails without a reason": [
        CREATE_A,
        op("x", swap(A, expected=1, new=2), "ESTALE", during=(2, 3)),
    ],
    "a stale look": [CREATE_A, op("y", ("lookup", A), "ENOENT", during=(2, 3))],
    "a look back in time": [
        op("x", ("create", A, 1), OK, during=(0, 10)),
        op("y", ("lookup", A), 1, during=(1, 2)),
        op("y", ("lookup", A), "ENOENT", during=(3, 4)),
    ],
    "two winners": [CREATE_A, op("y", ("create", A, 2), OK, during=(0, 1))],
    "nobody wins": [op("x", ("create", A, 1), "EEXIST", during=(0, 1))],
    "what nobody made": [op("x", ("lookup", A), 7, during=(0, 1))],
    "removed and seen again": [
        CREATE_A,
        op("x", ("unlink", A), OK, during=(2, 3)),
        op("y", ("lookup", A), 1, during=(4, 5)),
    ],
    "removed twice": [
        CREATE_A,
        op("x", ("unlink", A), OK, during=(2, 6)),
        op("y", ("unlink", A), OK, during=(2, 6)),
    ],
    "the wrong errno": [
        op("x", ("mkdir", A, 1), OK, during=(0, 1)),
        op("y", ("unlink", A), "ENOENT", during=(2, 3)),
    ],
    "half a rename": [
        CREATE_A,
        op("x", ("rename", A, B, NO_FLAGS), OK, during=(2, 3)),
        op("y", ("lookup", A), 1, during=(4, 5)),
        op("y", ("lookup", B), 1, during=(4, 5)),
    ],
    "both names between": [
        CREATE_A,
        op("x", ("rename", A, B, NO_FLAGS), OK, during=(2, 9)),
        op("y", ("lookup", B), 1, during=(3, 4)),
        op("y", ("lookup", A), 1, during=(5, 6)),
    ],
    "unknown happens once": [
        op("x", ("create", A, 1), UNKNOWN, during=(0, 1)),
        op("y", ("unlink", A), OK, during=(2, 3)),
        op("y", ("lookup", A), 1, during=(4, 5)),
    ],
    "unknown happens not before its call": [
        op("y", ("lookup", A), 1, during=(0, 1)),
        op("x", ("create", A, 1), UNKNOWN, during=(2, 3)),
    ],
    "durable and lost": [
        op("x", ("create", A, 1), OK, during=(0, 1), session="s"),
        op("y", ("lookup", A), "ENOENT", during=(2, 3)),
    ],
    "lost is not a suffix": [
        volatile_op("x", ("create", A, 1), OK, during=(0, 1)),
        volatile_op("x", ("rename", A, B, NO_FLAGS), OK, during=(2, 3)),
        volatile_op("x", ("create", C, 2), OK, during=(4, 5)),
        volatile_op("x", ("rename", C, A, NOREPLACE), OK, during=(6, 7)),
        op("y", ("lookup", B), "ENOENT", during=(8, 9)),
        op("y", ("lookup", A), 2, during=(8, 9)),
    ],
    "a look after others went on, lost or not": [
        volatile_op("x", ("create", A, 1), OK, during=(0, 1)),
        op("y", ("create", A, 2), OK, during=(2, 3)),
        volatile_op("x", ("lookup", A), 1, during=(4, 5)),
    ],
    "lost, and not possible one after the other": [
        volatile_op("x", ("create", A, 1), OK, during=(0, 1)),
        volatile_op("x", ("create", A, 3), OK, during=(2, 3)),
        op("y", ("lookup", A), "ENOENT", during=(4, 5)),
    ],
    "seen by another, then lost": [
        volatile_op("x", ("create", A, 1), OK, during=(0, 1)),
        op("y", ("lookup", A), 1, during=(2, 3)),
        op("y", ("lookup", A), "ENOENT", during=(4, 5)),
    ],
}


@pytest.mark.parametrize("name", RIGHT)
def test_right_histories_pass(name):
    assert linearizable(*RIGHT[name])


@pytest.mark.parametrize("name", WRONG)
def test_wrong_histories_are_refused(name):
    assert not linearizable(*WRONG[name])
    assert "none of these fits" in check(WRONG[name]).violations[0]


@pytest.mark.parametrize(
    ("state", "what", "result"),
    [
        ((), ("rename", A, B, NO_FLAGS), "ENOENT"),
        ((file(A, token=1),), ("rename", A, B, EXCHANGE), "ENOENT"),
        ((file(A, token=1),), ("rename", A, A, NO_FLAGS), OK),
        ((file(A, token=1),), ("rename", A, A, NOREPLACE), "EEXIST"),
        ((file(A, token=1), directory(B, token=2)), ("rename", A, B, NO_FLAGS), "EISDIR"),
        ((file(A, token=1), directory(B, token=2)), ("rename", B, A, NO_FLAGS), "ENOTDIR"),
        ((file(A, token=1), directory(B, token=2)), ("rename", A, B, NOREPLACE), "EEXIST"),
        ((file(A, token=1),), ("rmdir", A), "ENOTDIR"),
        ((directory(A, token=1),), ("unlink", A), "EISDIR"),
        ((directory(A, token=1),), ("mkdir", A, 2), "EEXIST"),
    ],
)
def test_the_rules_of_names(state, what, result):
    after, got = apply(state, what)
    assert got == result
    assert after == state


def test_exchange():
    state = (file(A, token=1), directory(B, token=2))
    exchanged = (directory(A, token=2), file(B, token=1))
    assert apply(state, ("rename", A, B, EXCHANGE)) == (exchanged, OK)


def test_an_unknown_kind_is_reported():
    with pytest.raises(ValueError, match="chmod"):
        apply((file(A, token=1),), ("chmod", A))


def test_names_are_partitioned_by_renames():
    history = [
        op("x", ("create", A, 1), OK, during=(0, 1)),
        op("x", ("create", B, 2), OK, during=(2, 3)),
        op("x", ("create", C, 3), OK, during=(4, 5)),
        op("x", ("rename", A, C, NO_FLAGS), OK, during=(6, 7)),
    ]
    assert sorted(len(p) for p in partitions(history)) == [1, 3]


def test_a_search_that_is_too_long_is_undecided():
    many = [op(f"c{i}", ("create", b"%d" % i, i), UNKNOWN, during=(0, 1)) for i in range(8)]
    many += [
        op(f"r{i}", ("rename", b"%d" % i, b"0", NO_FLAGS), UNKNOWN, during=(0, 1))
        for i in range(1, 8)
    ]
    impossible = op("y", ("lookup", b"0"), 99, during=(2, 3))
    verdict = check([*many, impossible], limit=50)
    assert (verdict.undecided, verdict.violations) == (1, ())


def play(random, *, stale):
    """Clients on one sequential name space, each operation at one moment between call and return.

    With `stale`, lookups are answered from an older state now and then.
    """
    state = ()
    old = ()  # the state before the last change
    now = 0.0
    history = []
    token = 0
    names = [b"%d" % i for i in range(3)]
    busy_until = {f"c{i}": 0.0 for i in range(3)}
    answered_wrongly = False
    for _ in range(40):
        now += random.uniform(0, 0.6)
        idle = [client for client, until in busy_until.items() if until <= now]
        client = random.choice(idle or [None])
        if client is None:
            continue
        token += 1
        name, other = random.choice(names), random.choice(names)
        what = random.choice(
            [
                ("create", name, token),
                ("mkdir", name, token),
                ("unlink", name),
                ("rmdir", name),
                ("lookup", name),
                ("rename", name, other, random.choice((NO_FLAGS, NOREPLACE, EXCHANGE))),
            ]
        )
        after, result = apply(state, what)
        kind, *_ = what
        if stale and kind == "lookup":
            _, old_result = apply(old, what)
            if old_result != result:
                result = old_result
                answered_wrongly = True
        if after != state:
            old, state = state, after
        called = now - random.uniform(0, 0.2)
        returned = now + random.uniform(0, 0.5)
        busy_until[client] = returned
        history.append(op(client, what, result, during=(max(called, 0), returned)))
    return history, answered_wrongly


@pytest.mark.parametrize("seed", range(30))
def test_histories_of_one_sequential_namespace_are_linearizable(seed):
    history, _ = play(Random(seed), stale=False)
    assert linearizable(*history)


def test_stale_lookups_are_detected():
    played = [play(Random(seed), stale=True) for seed in range(60)]
    wrong = [history for history, answered_wrongly in played if answered_wrongly]
    refused = sum(not linearizable(*history) for history in wrong)
    assert len(wrong) > 20
    assert refused > len(wrong) * 0.5  # the others overlap what they do not see


@pytest.mark.parametrize(("stranded_at", "allowed"), [(4, True), (8, False), (None, False)])
def test_a_lost_change_appears_only_after_its_client_has_returned(stranded_at, allowed):
    """From the time `stranded_at`, the client applies the changes of its lost session again."""
    create = volatile_op("x", ("create", A, 1), OK, during=(0, 1), stranded_at=stranded_at)
    found = op("y", ("lookup", A), 1, during=(5, 6))
    assert linearizable(create, op("y", ("lookup", A), "ENOENT", during=(2, 3)), found) == allowed
    assert not linearizable(create, op("y", ("unlink", A), OK, during=(2, 3)), found), (
        "applied twice"
    )

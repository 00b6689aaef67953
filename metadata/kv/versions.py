"""Registers: KV values with a dotted version vector, their merge and their encoding.

An actor is the name under which a replica writes (`actors.py`), and an hlc is a time of its hybrid
logical clock. A dot (actor, hlc) identifies one write forever. A version vector (vv) covers the
writes that were seen: each write of the actor up to that hlc is present or superseded. A sibling
(actor, hlc, value) is a write that is still present. A context tells which writes a client saw.

A call is one put or delete of a client, and its tag identifies it. A resent call can get several
dots, one for each attempt. Receipts tie those dots to the tag, and are kept in one log per actor.
Marks are what a counter remembers about an actor after that actor's values are gone.

A register is `(vv, siblings)`, as plain tuples in canonical order, so equal registers have equal
bytes. See Almeida et al., "Scalable and accurate causality tracking for eventually consistent
stores", DAIS 2014, and Kulkarni et al. 2014 for hybrid logical clocks.

The encoding is a format byte and a codec tuple. Format 1 is (vv, siblings), format 2 adds the
receipts of `receipts.py`, and format 3 the marks of `marks.py`. A register has the lowest format
that can hold it, and `format_switch.py` decides when nodes begin to write a new one. A context of
format 1 encodes a vv. One of format 2 has the tag of a call, whose value it also covers, in front
of a context of format 1. Format 3 is that of `keyspaces/counters.py`.
"""

from typing import Final

from dfs.base import codec
from dfs.errors import Corrupt, InvalidArgument, RemoteProtocolError, TooManySiblings
from dfs.metadata.kv import marks, receipts
from dfs.metadata.kv.marks import Marks
from dfs.metadata.kv.receipts import TAG_SIZE, Logs, Sibling, WriteOrigin

Vector = tuple[tuple[bytes, int], ...]  # (actor, hlc), ascending by actor
Siblings = tuple[Sibling, ...]  # the newest dot first
Register = (
    tuple[Vector, Siblings] | tuple[Vector, Siblings, Logs] | tuple[Vector, Siblings, Logs, Marks]
)

# The fields of a register. Only the first two are always present.
F_VECTOR: Final = 0
F_SIBLINGS: Final = 1
F_LOGS: Final = 2
F_MARKS: Final = 3
# The fields of a sibling. A dot and an entry of a vector have the first two.
F_ACTOR: Final = 0
F_HLC: Final = 1
F_VALUE: Final = 2

EMPTY: Register = ((), ())  # never written; has no encoded form but absence
FORMAT = b"\x01"
FORMAT_RECEIPTS = b"\x02"
FORMAT_MARKS = b"\x03"
_FORMATS = {2: FORMAT, 3: FORMAT_RECEIPTS, 4: FORMAT_MARKS}  # by the number of fields
ACTOR_SIZE = 8
MAX_HLC = (1 << 63) - 1  # microseconds since 1970; lasts 292,000 years
MAX_SIBLINGS = 32
MAX_VALUE = 1 << 20  # bytes of all siblings together
# Limits are (siblings, bytes). A resend has more room. Its earlier attempt may be one of the
# siblings, and its client cannot change to a newer context.
RESENT_LIMITS = (8 * MAX_SIBLINGS, 3 * MAX_VALUE)
UNLIMITED = (1 << 30, 1 << 30)
# COMPAT(0.3): without receipts, a context names a single dot through an alias of its actor, which
# begins with these bytes. Older nodes accept the alias as an actor that has written nothing.
_ALIAS = bytes(5)


def covers(vector: Vector, actor: bytes, hlc: int) -> bool:
    """Whether the vector has seen the dot."""
    return any(known == actor and hlc <= newest for known, newest in vector)


def join(a: Vector, b: Vector) -> Vector:
    """The pointwise maximum: everything that one of the two has seen."""
    if a == b or not b:
        return a
    if not a:
        return b
    return _joined(a, b)


def _joined(vector: Vector, dots: Vector) -> Vector:
    """The vector that also covers the dots, which may be in any order."""
    newest = dict(vector)
    for actor, hlc in dots:
        if hlc > newest.get(actor, 0):
            newest[actor] = hlc
    return tuple(sorted(newest.items()))


def _newest_first(sibling: Sibling) -> tuple[int, bytes]:
    actor, hlc, _ = sibling
    return (-hlc, actor)


def merge(a: Register, b: Register) -> Register:
    """The least register that has seen what either has: a join, in any order, any number of times.

    A sibling stays if both have it, or if the other has not seen its dot, unless the receipts show
    that its call was superseded.
    """
    if a == b or not b[F_VECTOR]:
        return a
    if not a[F_VECTOR]:
        return b
    if _follows(a[F_VECTOR], b[F_VECTOR], b[F_SIBLINGS]):
        vector = b[F_VECTOR]
        siblings = b[F_SIBLINGS]
    elif _follows(b[F_VECTOR], a[F_VECTOR], a[F_SIBLINGS]):
        vector = a[F_VECTOR]
        siblings = a[F_SIBLINGS]
    else:
        concurrent = _merged(a[F_VECTOR], a[F_SIBLINGS], b[F_VECTOR], b[F_SIBLINGS])
        vector = concurrent[F_VECTOR]
        siblings = concurrent[F_SIBLINGS]
    merged = _with_receipts(vector, siblings, receipts.join(logs_of(a), logs_of(b)))
    if len(a) > F_MARKS or len(b) > F_MARKS:
        return marked(merged, marks.join(marks_of(a), marks_of(b)))
    return merged


def logs_of(register: Register) -> Logs:
    """The receipts of a register."""
    return register[F_LOGS] if len(register) > F_LOGS else ()


def marks_of(register: Register) -> Marks:
    """The marks of a register."""
    return register[F_MARKS] if len(register) > F_MARKS else ()


def marked(register: Register, known: Marks) -> Register:
    """The register with these marks, which include any that it had."""
    if not known:
        return register
    return (register[F_VECTOR], register[F_SIBLINGS], logs_of(register), known)


def one_per_call(register: Register, start: int = 0) -> Siblings:
    """The siblings, with only the newest attempt of each call. Values begin at the byte `start`.

    Equal values without receipts may be attempts of one call, so they count as one too.
    """
    siblings = register[F_SIBLINGS]
    if len({value[start:] for _, _, value in siblings}) == len(siblings):
        return siblings
    tags = receipts.tags_by_dot(logs_of(register))
    found: dict[tuple[bytes | None, bytes], Sibling] = {}
    for actor, hlc, value in siblings:
        found.setdefault((tags.get((actor, hlc)), value[start:]), (actor, hlc, value))
    return tuple(found.values())


def _with_receipts(vector: Vector, siblings: Siblings, logs: Logs) -> Register:
    return (vector, receipts.surviving(siblings, logs), logs) if logs else (vector, siblings)


def assemble(vector: Vector, siblings: Siblings, logs: Logs) -> Register:
    """The canonical register with these parts. The siblings may be in any order."""
    return _with_receipts(vector, tuple(sorted(siblings, key=_newest_first)), logs)


def keeping(register: Register, siblings: Siblings) -> Register:
    """The register with only these of its siblings. Every merge then drops the others too."""
    if len(siblings) == len(register[F_SIBLINGS]):
        return register
    return marked(
        _with_receipts(register[F_VECTOR], siblings, logs_of(register)), marks_of(register)
    )


def _follows(seen_a: Vector, seen_b: Vector, in_b: tuple[Sibling, ...]) -> bool:
    """Whether b is a later write, by an actor that a knows, on top of all that a has seen.

    This is the usual case when a value is replaced. Nothing of a is left then: b's vector covers
    the siblings of a, and b's only sibling is new.
    """
    if len(in_b) != 1 or len(seen_a) != len(seen_b):
        return False
    writer, newest, _ = in_b[0]
    for (actor_a, hlc_a), (actor_b, hlc_b) in zip(seen_a, seen_b, strict=True):
        if actor_a != actor_b or hlc_a > hlc_b or (actor_a == writer and hlc_a >= newest):
            return False
    return True


def _merged(
    seen_a: Vector, in_a: tuple[Sibling, ...], seen_b: Vector, in_b: tuple[Sibling, ...]
) -> Register:
    """The general merge, without receipts. Each side is its vector and its siblings."""
    by_a = dict(seen_a)
    by_b = dict(seen_b)
    dots_a = {(actor, hlc) for actor, hlc, _ in in_a}
    dots_b = {(actor, hlc) for actor, hlc, _ in in_b}
    kept = []
    for sibling in in_a:
        actor, hlc, _ = sibling
        if hlc > by_b.get(actor, 0) or (actor, hlc) in dots_b:
            kept.append(sibling)
    for sibling in in_b:
        actor, hlc, _ = sibling
        if hlc > by_a.get(actor, 0) and (actor, hlc) not in dots_a:
            kept.append(sibling)
    if len(kept) > 1:
        kept.sort(key=_newest_first)
    return join(seen_a, seen_b), tuple(kept)


def put(
    register: Register,
    context: Vector,
    actor: bytes,
    hlc: int,
    value: bytes | None,
    origin: WriteOrigin | None = None,
    limits: tuple[int, int] | None = None,
) -> Register:
    """The register after a write that has seen `context`; value None deletes.

    The dot must be new: `hlc` above what register and context have seen of the actor.  Raises
    `TooManySiblings` when another value does not fit beside those that the write has not seen.
    `limits` replaces the usual number and bytes of siblings.
    """
    seen = register[F_VECTOR]
    siblings = register[F_SIBLINGS]
    logs = logs_of(register)
    if origin is not None and (origin.tag or origin.replaces):
        logs = receipts.record(logs, actor, hlc, origin, siblings)
    if context:
        by_context = dict(context)
        siblings = tuple([s for s in siblings if s[F_HLC] > by_context.get(s[F_ACTOR], 0)])
        if context[0][F_ACTOR].startswith(_ALIAS):  # Aliases sort before all actors.
            siblings = tuple(s for s in siblings if _alias(s[F_ACTOR], s[F_HLC]) not in context)
            context = _without_aliases(context)
    if value is not None:
        siblings = ((actor, hlc, value), *siblings)
        if len(siblings) > 1 and hlc <= siblings[1][F_HLC]:
            siblings = tuple(sorted(siblings, key=_newest_first))
    written = _with_receipts(_joined(seen, (*context, (actor, hlc))), siblings, logs)
    if value is not None and len(written[F_SIBLINGS]) > 1:
        resent = origin is not None and origin.resent
        if not limits:
            limits = RESENT_LIMITS if resent else (MAX_SIBLINGS, MAX_VALUE)
        check_room(written[F_SIBLINGS], *limits)
    return marked(written, register[F_MARKS]) if len(register) > F_MARKS else written


def _alias(actor: bytes, hlc: int) -> tuple[bytes, int]:
    return _ALIAS + actor[len(_ALIAS) :], hlc


def _without_aliases(vector: Vector) -> Vector:
    return tuple(entry for entry in vector if not entry[F_ACTOR].startswith(_ALIAS))


def check_room(siblings: Siblings, most: int, most_bytes: int) -> None:
    """Raise `TooManySiblings` if the siblings, with a new one, exceed a number or a size."""
    others = len(siblings) - 1
    size = sum(len(value) for _, _, value in siblings)
    if others >= most:
        raise TooManySiblings(
            f"the key has {others} concurrent values already: get it, then put with the context"
            " that came with them",
            others,
        )
    if size > most_bytes:
        raise TooManySiblings(
            f"the key's {others + 1} concurrent values would have {size} bytes, at most"
            f" {most_bytes} are kept: get it, then put with the context that came with them",
            others,
        )


def newest_hlc(register: Register) -> int:
    """The newest dot's time, microseconds since 1970; 0 if it was never written."""
    return max((hlc for _, hlc in register[F_VECTOR]), default=0)


def is_tombstone(register: Register) -> bool:
    """Whether the register was written, and everything in it deleted."""
    return bool(register[F_VECTOR]) and not register[F_SIBLINGS]


# ------------------------------------------------------------------------------------ encoding


def encode(register: Register) -> bytes:
    """The canonical bytes; `EMPTY` has none."""
    return _FORMATS[len(register)] + codec.pack(register)


def is_encoded_tombstone(data: bytes) -> bool:
    """`is_tombstone` for bytes that are known to be valid."""
    return not codec.unpack(memoryview(data)[1:])[F_SIBLINGS]


def decode(data: bytes) -> Register:
    """Decode and validate; raises `Corrupt`, also for another format or another order."""
    form = data[:1]
    if form not in (FORMAT, FORMAT_RECEIPTS, FORMAT_MARKS):
        raise Corrupt(f"not a KV entry in a known format: starts with {data[:8]!r}")
    try:
        fields = codec.unpack(memoryview(data)[1:])
        if form == FORMAT:
            vector, siblings = fields
            by_vector = dict(vector)
        elif form == FORMAT_RECEIPTS:
            vector, siblings, logs = fields
            by_vector = dict(vector)
            receipts.check(logs, by_vector)
        else:
            vector, siblings, logs, stored_marks = fields
            by_vector = dict(vector)
            marks.check(stored_marks, by_vector)
            if logs != ():
                receipts.check(logs, by_vector)
        _check_vector(vector)
        _check_siblings(siblings, by_vector)
    except (TypeError, ValueError, AttributeError, RemoteProtocolError) as e:
        raise Corrupt(f"malformed KV entry: {e}") from e
    register: Register = fields
    return register


def encode_context(vector: Vector) -> bytes:
    """What a client gets and hands back; a vector that has seen nothing is b""."""
    return FORMAT + codec.pack(vector) if vector else b""


def context_after(
    register: Register, context: bytes, value: bytes | None, tag: bytes, dot: tuple[bytes, int]
) -> bytes:
    """The context for the client that has written `value` with `context`.

    It must not cover a concurrent value, even an equal one, which the client has not seen. A
    vector that covers the new dot also covers its actor's earlier ones, so the write is then named
    by its `tag`, or else by an alias of its `dot`.
    """
    siblings = register[F_SIBLINGS]
    has_no_other_value = all(sibling[F_VALUE] == value for sibling in siblings)
    if has_no_other_value and (len(siblings) < 2 or len(one_per_call(register)) == 1):
        return encode_context(register[F_VECTOR])
    if value is None:
        return context
    _, given = split_context(context)
    if tag:
        return FORMAT_RECEIPTS + tag + given
    return encode_context((_alias(*dot), *_without_aliases(decode_context(given))))


def split_context(data: bytes) -> tuple[bytes, bytes]:
    """Split a context into the tag that it names, or b"", and a context of format 1."""
    if data[:1] == FORMAT_RECEIPTS and len(data) > TAG_SIZE:
        return data[1 : 1 + TAG_SIZE], data[1 + TAG_SIZE :]
    return b"", data


def decode_context(data: bytes) -> Vector:
    """Decode a client's context; raises `InvalidArgument`."""
    if data == b"":
        return ()
    if data.__class__ is not bytes or data[:1] != FORMAT:
        raise InvalidArgument("not a context: pass on what a get or a put returned")
    try:
        vector: Vector = codec.unpack(memoryview(data)[1:])
        _check_vector(vector)
    except (TypeError, ValueError, AttributeError, RemoteProtocolError) as e:
        raise InvalidArgument(f"damaged context: {e}; get the key again") from e
    return vector


def _check_vector(vector: Vector) -> None:
    if vector.__class__ is not tuple or not vector:
        raise ValueError("no write was seen")
    before = b""
    for actor, hlc in vector:
        if actor.__class__ is not bytes or len(actor) != ACTOR_SIZE or actor <= before:
            raise ValueError("actors out of order")
        if hlc.__class__ is not int or not 0 < hlc <= MAX_HLC:
            raise ValueError(f"an hlc of {hlc!r}")
        before = actor


def _check_siblings(siblings: tuple[Sibling, ...], by_vector: dict[bytes, int]) -> None:
    if siblings.__class__ is not tuple:
        raise ValueError("no siblings")
    before: tuple[int, bytes] | None = None
    for actor, hlc, value in siblings:
        if value.__class__ is not bytes or hlc.__class__ is not int or hlc <= 0:
            raise ValueError("a malformed sibling")
        if hlc > by_vector.get(actor, 0):
            raise ValueError("a sibling that the vector has not seen")
        order = (-hlc, actor)
        if before is not None and order <= before:
            raise ValueError("siblings out of order")
        before = order

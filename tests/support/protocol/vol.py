"""The requests `vol.*` and their replies, with names for their fields.

    opened = await client.send(vol.open_session("rw", nonce("a")))
    reply = await client.send(vol.commit(opened.sid, txn(put(5)), no=1, base=opened.seq))
    assert reply.verdicts == (True,)

`dfs.wire.catalogue` explains the fields. Their order is repeated here, so that a change of the wire
format fails the tests.
"""

from collections import namedtuple

from dfs.testing.clusters.metadata_cluster import RawVolumeClient
from dfs.wire.catalogue import METHODS

VOLUME = b"v" * 16
_SIGNATURES = {name: method for group in METHODS.values() for name, method in group.items()}

# ---------------------------------------------------------------------------------------- requests

VolumeRequest = namedtuple("VolumeRequest", "method args")  # the arguments after the volume


def request(method, **fields):
    """Any request. The fields have the catalogue's names and order, but may have invalid values."""
    _volume, *names = (name for name, _ in _SIGNATURES[method].takes)
    assert list(fields) == names[: len(fields)], f"{method} takes {names}"
    return VolumeRequest(method, tuple(fields.values()))


def open_session(mode, nonce, name="", **optional):
    return request("vol.open", mode=mode, nonce=nonce, name=name, **optional)


def succeed(mode, nonce, name="", *, before):
    """Open a session that replaces those with the nonces `before`."""
    return request("vol.succeed", mode=mode, nonce=nonce, name=name, before=before)


def close(sid, **optional):
    return request("vol.close", sid=sid, **optional)


def commit(sid, *txns, no, base, have=None, oldest=0, **optional):
    """The session's commit number `no`, whose transactions have read the state at entry `base`."""
    if have is None:
        have = base
    return request(
        "vol.commit", sid=sid, no=no, base=base, have=have, txns=txns, oldest=oldest, **optional
    )


def watch(sid, *, have, wait):
    return request("vol.watch", sid=sid, have=have, wait=wait)


def sync():
    return request("vol.sync")


def lead():
    return request("vol.lead")


def request_lease(sid):
    return request("vol.delegate", sid=sid)


def return_lease(sid, *, epoch):
    return request("vol.return", sid=sid, epoch=epoch)


def lock(sid, *asks, no, have, whole=0):
    """With `whole`, the asks report all locks of the session."""
    return request("vol.lock", sid=sid, no=no, have=have, whole=whole, asks=asks)


def mark(*, cycle):
    return request("vol.mark", round=cycle)


def rollback(sid, root, *, force):
    return request("vol.rollback", sid=sid, root=root, force=force)


def delete(*, force, by):
    return request("vol.delete", force=force, name=by)


LockAsk = namedtuple("LockAsk", "what ticket ino flock owner kind start end")

# ----------------------------------------------------------------------------------------- replies

# The write lease on `/`. `wanted` recalls it from its holder, and asks others for their locks.
LeaseState = namedtuple("LeaseState", "epoch holder wanted")
# A commit's journal entry, and for each transaction True, or False after a conflict.
Outcome = namedtuple("Outcome", "seq verdicts")
LastCommit = namedtuple("LastCommit", "no seq verdicts")  # of a session that was replaced
NumberedEntry = namedtuple("NumberedEntry", "seq data")
LockConflict = namedtuple("LockConflict", "start end kind owner")

OpenReply = namedtuple("OpenReply", "sid seq covered root entries leader params")
SucceedReply = namedtuple("SucceedReply", [*OpenReply._fields, "last_commits"])
CommitReply = namedtuple("CommitReply", "no seq verdicts entries leader lease")
WatchReply = namedtuple("WatchReply", "seq entries reset leader lease")
LeaseReply = namedtuple("LeaseReply", "epoch seq wait leader")  # Epoch 0 is a refusal.
SeqReply = namedtuple("SeqReply", "seq leader")
# Outcomes of None ask for a report of all locks, whose `whole` must be this reply's `epoch`.
LockReply = namedtuple("LockReply", "outcomes epoch seq entries leader")
GrantedReply = namedtuple("GrantedReply", "decided seq entries leader")
MarkReply = namedtuple("MarkReply", "cycle marked covered root stamp writers leader")

_REPLIES = {
    "vol.open": OpenReply,
    "vol.take": OpenReply,
    "vol.succeed": SucceedReply,
    "vol.commit": CommitReply,
    "vol.watch": WatchReply,
    "vol.delegate": LeaseReply,
    "vol.return": SeqReply,
    "vol.sync": SeqReply,
    "vol.rollback": SeqReply,
    "vol.lock": LockReply,
    "vol.granted": GrantedReply,
    "vol.mark": MarkReply,
}


def no_lease(*, epoch):
    return LeaseState(epoch, holder=0, wanted=False)


def held_by(sid, *, epoch):
    return LeaseState(epoch, holder=sid, wanted=False)


def recalled_from(sid, *, epoch):
    return LeaseState(epoch, holder=sid, wanted=True)


def named_reply(method, fields):
    """A tuple that equals `fields`, with names if this module has them for the method."""
    if method not in _REPLIES:
        return fields
    reply = _REPLIES[method](*fields)
    if "lease" in reply._fields:
        reply = reply._replace(lease=LeaseState(*reply.lease))
    if "entries" in reply._fields:
        reply = reply._replace(entries=tuple(map(NumberedEntry._make, reply.entries)))
    return reply


class ScriptClient(RawVolumeClient):
    """Sends the requests of this module to a simulated cluster."""

    async def send(self, request):
        """Try the replicas in turn, until one returns a reply or a permanent error."""
        fields = await self.ask(request.method, VOLUME, *request.args)
        return named_reply(request.method, fields)

    async def send_to(self, node, request, *, volume=VOLUME, **options):
        """Send the request once."""
        fields = await self.call(node, request.method, volume, *request.args, **options)
        return named_reply(request.method, fields)

"""The requests `vol.*` and their replies, with names for their fields.

    opened = await client.send(vol.open_session("rw", nonce("a")))
    reply = await client.send(vol.commit(opened.sid, txn(put(5)), no=1, base=opened.seq))
    assert reply.verdicts == (True,)

The names and their order come from the declarations in `dfs.wire.methods`.
"""

from collections import namedtuple

from dfs.testing.clusters.metadata_cluster import RawVolumeClient
from dfs.wire.catalogue import DECLARATIONS
from dfs.wire.methods import lease_rpc, lock_rpc, session_rpc, volume_rpc, watch_rpc
from dfs.wire.volume_fields import VolumeLeaseState

VOLUME = b"v" * 16

# ---------------------------------------------------------------------------------------- requests

VolumeRequest = namedtuple("VolumeRequest", "method args")  # the arguments after the volume


def request(method, **fields):
    """Any request. The fields have the declared names and order, but may have invalid values."""
    _volume, *names = method.request.hints
    assert list(fields) == names[: len(fields)], f"{method} takes {names}"
    return VolumeRequest(method.name, tuple(fields.values()))


def open_session(mode, nonce, name="", **optional):
    return request(session_rpc.OPEN, mode=mode, nonce=nonce, name=name, **optional)


def succeed(mode, nonce, name="", *, before):
    """Open a session that replaces those with the nonces `before`."""
    return request(session_rpc.SUCCEED, mode=mode, nonce=nonce, name=name, before=before)


def close(sid, **optional):
    return request(session_rpc.CLOSE, sid=sid, **optional)


def commit(sid, *txns, no, base, have=None, oldest=0, **optional):
    """The session's commit number `no`, whose transactions have read the state at entry `base`."""
    if have is None:
        have = base
    return request(
        session_rpc.COMMIT,
        sid=sid,
        no=no,
        base=base,
        have=have,
        txns=txns,
        oldest=oldest,
        **optional,
    )


def watch(sid, *, have, wait):
    return request(watch_rpc.WATCH, sid=sid, have=have, wait=wait)


def sync():
    return request(session_rpc.SYNC)


def lead():
    return request(lease_rpc.LEAD)


def request_lease(sid):
    return request(lease_rpc.DELEGATE, sid=sid)


def return_lease(sid, *, epoch):
    return request(lease_rpc.RETURN, sid=sid, epoch=epoch)


def lock(sid, *asks, no, have, whole=0):
    """With `whole`, the asks report all locks of the session."""
    return request(lock_rpc.LOCK, sid=sid, no=no, have=have, whole=whole, asks=asks)


def mark(*, cycle):
    return request(volume_rpc.MARK, round=cycle)


def rollback(sid, root, *, force):
    return request(volume_rpc.ROLLBACK, sid=sid, root=root, force=force)


def delete(*, force, by):
    return request(volume_rpc.DELETE, force=force, name=by)


LockAsk = namedtuple("LockAsk", "what ticket ino flock owner kind start end")

# ----------------------------------------------------------------------------------------- replies

# A commit's journal entry, and for each transaction True, or False after a conflict.
Outcome = namedtuple("Outcome", "seq verdicts")
NumberedEntry = namedtuple("NumberedEntry", "seq data")
LockConflict = namedtuple("LockConflict", "start end kind owner")


def no_lease(*, epoch):
    return VolumeLeaseState(epoch, holder=0, wanted=False)


def held_by(sid, *, epoch):
    return VolumeLeaseState(epoch, holder=sid, wanted=False)


def recalled_from(sid, *, epoch):
    return VolumeLeaseState(epoch, holder=sid, wanted=True)


def named_reply(method, fields):
    """A tuple that equals `fields`, with the declared names, and with names in its entries."""
    declared = DECLARATIONS[method].reply
    reply = declared.decode(fields)
    assert declared.encode(reply) == fields, f"the reply to {method} differs from its declaration"
    if "entries" in declared.hints and reply.entries:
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

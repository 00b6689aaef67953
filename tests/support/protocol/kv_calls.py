"""Reads the requests of `kv.get`, `kv.put` and `kv.scan`, and builds their replies."""

from dfs.wire.methods import kv_rpc

_METHODS = {method.name: method for method in (kv_rpc.GET, kv_rpc.PUT, kv_rpc.SCAN)}


def named_args(method, args):
    """The request whose fields a client has sent to the method of this name."""
    return _METHODS[method].request.kind(*args)


def get_reply(*values, context=b"", **info):
    return kv_rpc.KvGetReply(values, context, info)


def put_reply(*, context, siblings=1, **info):
    return kv_rpc.KvPutReply(context, siblings, info)

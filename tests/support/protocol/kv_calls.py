"""The arguments and replies of `kv.get`, `kv.put` and `kv.scan`, with names for their fields.

`dfs.wire.catalogue` explains the fields.
"""

from collections import namedtuple

GetArgs = namedtuple("GetArgs", "space key options")
PutArgs = namedtuple("PutArgs", "space key value context options")
ScanArgs = namedtuple("ScanArgs", "space prefix cursor limit options")

_ARGS = {"kv.get": GetArgs, "kv.put": PutArgs, "kv.scan": ScanArgs}


def named_args(method, args):
    """A tuple with names that equals the arguments of a client's request."""
    return _ARGS[method](*args)


def get_reply(*values, context=b"", **info):
    return values, context, info


def put_reply(*, context, siblings=1, **info):
    return context, siblings, info

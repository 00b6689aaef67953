"""Tables of the methods that a volume's leader serves, derived from their declarations."""

from dfs.wire.catalogue import DECLARATIONS
from dfs.wire.method import NODE

_ROUTED = [method for method in DECLARATIONS.values() if "hops" in method.request.hints]

# For each method, the first argument that identifies a session, and its position after the volume.
SESSION_ARGUMENTS = {
    method.name: (field, position)
    for method in _ROUTED
    for position, field in reversed([*enumerate(method.request.hints, start=-1)])
    if field in ("sid", "nonce", "epoch")
}

# With these, a client or an operator only ends or reports something, and expects no result. They
# have nothing left to do once their session or volume is gone.
WITHOUT_RESULT = frozenset(
    method.name for method in _ROUTED if not method.reply.length and method.senders != NODE
)

"""Steers the requests that schemathesis generates to the keyspaces `TYPE-` of its gateway.

Random keys would all be plain and absent, and most random contexts and conditions would be refused.
"""

import itertools

import schemathesis

from dfs.client.kv_contexts import to_text
from dfs.cluster.keyspaces import STRICT, TYPES

_TURNS = itertools.count()


@schemathesis.hook
def before_call(_context, case, _options):
    turn = next(_TURNS)
    if "key" not in (case.path_parameters or {}) or turn % 4 == 0:
        return
    kind = TYPES[turn % len(TYPES)]
    if case.method == "POST" and isinstance(case.body, dict) and turn % 7:
        kind = "counter" if "increment" in case.body else "set"
    case.path_parameters["key"] = key = f"{kind}-{turn % 3}"
    headers = case.headers or {}
    if kind == STRICT:
        (case.query or {}).pop("level", None)
        headers.pop("Dfs-Context", None)
    if kind != STRICT or "If-Match" in headers:
        headers.pop("If-None-Match", None)
    if kind != STRICT:
        headers.pop("If-Match", None)
    if context := headers.get("Dfs-Context"):
        # Random bytes with the key's checksum reach the metadata node.
        headers["Dfs-Context"] = to_text(key.encode(), str(context).encode()[: turn % 2 * 99])

"""MessagePack with fixed options. No other module imports msgpack.

A value is None, a bool, a 64-bit int, a float, bytes, a str, or a tuple or map of values. The
encoding is canonical, except that maps keep their insertion order. Arrays decode to tuples.

Decoding uses memory in proportion to the input. `unpackb` allocates an array as soon as it reads
the declared length, and 1,024 nested arrays could claim a thousand times the input size. Input with
a long array is therefore first checked by a pass that allocates nothing. Short arrays can claim
only 8 MiB in total and need no check.
"""

from collections.abc import Callable
from typing import Any

import msgpack

from dfs.errors import RemoteProtocolError

_packer = msgpack.Packer(use_bin_type=True, strict_types=False, autoreset=True)
MAX_SIZE = 64 << 20  # bytes; larger input is refused before it is parsed
SHORT = 1024  # the longest array that is allocated without a check

Buffer = bytes | bytearray | memoryview


# Encodes one value; raises TypeError or OverflowError on a type outside the module's list.
pack: Callable[[object], bytes] = _packer.pack


def unpack(data: Buffer) -> Any:
    """Decode exactly one value; raises `RemoteProtocolError` on anything else.

    Bytes come back as `bytes`, text as `str`, arrays as tuples.
    """
    if len(data) > MAX_SIZE:
        raise RemoteProtocolError(f"message of {len(data)} bytes is over the limit of {MAX_SIZE}")
    try:
        try:
            return msgpack.unpackb(data, use_list=False, strict_map_key=False, max_array_len=SHORT)
        except ValueError:
            if len(data) <= SHORT:
                raise
        # Either it is broken, or it has a long array.
        elements = msgpack.Unpacker(max_buffer_size=len(data))
        elements.feed(data)
        elements.skip()
        return msgpack.unpackb(data, use_list=False, strict_map_key=False)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError) as e:
        raise RemoteProtocolError(f"undecodable message: {type(e).__name__}: {e}") from e

"""MessagePack with every option pinned: the only module that imports msgpack.

Values are None, bool, int (64 bit), float, bytes, str and tuples of them, and maps with such keys.
Encoding is canonical for these types as long as maps are not hashed (order of insertion).
Decoding returns tuples, never lists, and takes memory in proportion to the input, whatever lengths
that declares.  `unpackb` makes room for all elements of an array when it meets the array's head,
and up to 1024 arrays may be open, one inside the other: together they may claim a thousand times
the input.  So long arrays are believed only after a first pass, which builds nothing, has found
all their elements; short ones cannot claim more than 8 MiB and go without.
"""

from typing import Any

import msgpack

from dfs.errors import RemoteProtocolError

_packer = msgpack.Packer(use_bin_type=True, strict_types=False, autoreset=True)
MAX_SIZE = 64 << 20  # bytes; larger input is refused before it is parsed
SHORT = 1024  # elements of an array that are made room for before they are seen

Buffer = bytes | bytearray | memoryview


def pack(value: Any) -> bytes:
    """Encode one value; raises TypeError or OverflowError on a type outside the module's list."""
    packed: bytes = _packer.pack(value)
    return packed


def unpack(data: Buffer) -> Any:
    """Decode exactly one value; raises `RemoteProtocolError` on anything else.

    Bytes come back as `bytes`, text as `str`, arrays as tuples.
    """
    if len(data) > MAX_SIZE:
        raise RemoteProtocolError(f"message of {len(data)} bytes is over the limit of {MAX_SIZE}")
    try:
        try:
            return msgpack.unpackb(
                data, use_list=False, raw=False, strict_map_key=False, max_array_len=SHORT
            )
        except ValueError:
            if len(data) <= SHORT:
                raise
        # Either it is broken, or it has a long array.
        elements = msgpack.Unpacker(max_buffer_size=len(data))
        elements.feed(data)
        elements.skip()
        return msgpack.unpackb(data, use_list=False, raw=False, strict_map_key=False)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError) as e:
        raise RemoteProtocolError(f"undecodable message: {type(e).__name__}: {e}") from e

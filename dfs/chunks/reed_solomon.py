"""Cauchy Reed-Solomon coding over GF(2^8), by ISA-L through pyeclib.

The unit is a row of k data blocks and m parity blocks. Short blocks count as padded with zeros.
Parity block i, counted from k, is the sum of each data block j times 1 / (i XOR j), modulo 0x11D.
pyeclib's own fragment headers are not stored, so the format depends only on the code itself.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING

from dfs.base.codec import Buffer
from dfs.base.ids import Scheme
from dfs.errors import ConfigError
from dfs.system.extras import install_command

if TYPE_CHECKING:
    from pyeclib.ec_iface import ECDriver

STEP = 4096  # blocks are padded to a multiple of this, which keeps the cache of `_headers` small


def parity(scheme: Scheme, blocks: Sequence[Buffer]) -> list[Buffer]:
    """The m parity blocks for k data blocks. Each is as long as the longest data block."""
    longest = max(map(len, blocks))
    size = _padded(longest)
    row = b"".join([part for block in blocks for part in (block, bytes(size - len(block)))])
    return [memoryview(b)[-size:][:longest] for b in _driver(scheme).encode(row)[scheme.k :]]


def recover(scheme: Scheme, blocks: Mapping[int, Buffer], index: int, length: int) -> Buffer:
    """The first `length` bytes of block `index` of a row, given k other blocks by their index."""
    size = _padded(max(length, *map(len, blocks.values())))
    headers = _headers(scheme, size)
    known = [b"".join((headers[i], b, bytes(size - len(b)))) for i, b in blocks.items()]
    (block,) = _driver(scheme).reconstruct(known, [index])
    return memoryview(block)[-size:][:length]


def _padded(length: int) -> int:
    return -(-length // STEP) * STEP


@cache
def _headers(scheme: Scheme, size: int) -> list[bytes]:
    """The headers that pyeclib expects. Without checksums they do not depend on the data."""
    return [block[:-size] for block in _driver(scheme).encode(bytes(scheme.k * size))]


@cache
def _driver(scheme: Scheme) -> "ECDriver":
    try:
        from pyeclib.ec_iface import ECDriver, ECDriverError
    except ImportError as e:
        raise ConfigError(f"erasure coding needs pyeclib ({e}); {_advice()}") from e
    try:
        return ECDriver(k=scheme.k, m=scheme.m, ec_type="isa_l_rs_cauchy", chksum_type="none")
    except ECDriverError as e:
        raise ConfigError(f"erasure coding needs a pyeclib with ISA-L ({e}); {_advice()}") from e


def _advice() -> str:
    command = install_command("--force-reinstall", "--only-binary", ":all:", "pyeclib")
    return f"install its wheel with `{command}`"

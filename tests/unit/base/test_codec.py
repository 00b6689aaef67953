"""The input that the codec accepts, and the memory that decoding takes."""

import subprocess
import sys

import pytest

from dfs.base.codec import pack, unpack
from dfs.errors import RemoteProtocolError

# Each of the arrays claims as many elements as the input has bytes.
_CLAIMS = """
import resource
from dfs.base.codec import unpack
from dfs.errors import RemoteProtocolError
size, depth = 1 << 20, 1000
data = b"\\xdd" + size.to_bytes(4, "big")
data = (data * depth).ljust(size, b"\\xc0")
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
resource.setrlimit(resource.RLIMIT_AS, (512 << 20, 512 << 20))
try:
    unpack(data)
except RemoteProtocolError:
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)
"""


def test_array_memory_follows_actual_elements_not_the_claimed_length():
    done = subprocess.run(
        [sys.executable, "-c", _CLAIMS], capture_output=True, text=True, check=True
    )
    assert int(done.stdout) < 16 << 10  # KiB


@pytest.mark.parametrize("length", [0, 1, 1024, 1025, 70_000])
def test_arrays_of_any_length_round_trip(length):
    value = (tuple(range(length)), (b"x" * length, "", None))
    assert unpack(pack(value)) == value
    assert unpack(memoryview(bytearray(pack(value)))) == value


@pytest.mark.parametrize("length", [3, 1025, 70_000])
def test_input_other_than_one_whole_message_is_refused(length):
    data = pack(tuple(range(length)))
    for broken in (data[:-1], data + b"\xc0", b"\xc1" + data, b""):
        with pytest.raises(RemoteProtocolError, match="undecodable message"):
            unpack(broken)

"""The rules for compressed blocks and pages, each of which is one zstd frame."""

from zstandard import ZstdDecompressor, ZstdError, frame_content_size

from dfs.errors import Corrupt

Buffer = bytes | bytearray | memoryview


def pays(stored: int, plain: int) -> bool:
    """Whether compression saves at least an eighth, so that readers gain by it."""
    return stored * 8 <= plain * 7


def decompress(frame: Buffer, size: int, decompressor: ZstdDecompressor, block: int) -> bytes:
    """Return the `size` plain bytes of a frame in this block. Raises `Corrupt`."""
    try:
        # The declared size is checked first, because a frame of 100 bytes may claim gigabytes.
        if frame_content_size(frame) != size:
            raise Corrupt(f"block {block} of a chunk declares a wrong size")
        return decompressor.decompress(frame, max_output_size=size, allow_extra_data=False)
    except ZstdError as e:
        raise Corrupt(f"block {block} of a chunk does not decompress: {e}") from e

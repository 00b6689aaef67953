"""The CPU time and the stored size of ordinary and paged chunks.

    .venv/bin/python tests/bench/paged_chunks.py

Each time is the best of several runs on one thread. The text is this project's source code.
"""

import time
import timeit
from pathlib import Path
from random import Random

from dfs.chunks import format as chunks
from dfs.chunks.sealing import Sealer

SIZE = chunks.MAX_CHUNK


def ms_per_mib(work):
    return min(timeit.repeat(work, timer=time.thread_time, number=1, repeat=9)) * 1e3 / (SIZE >> 20)


def measure(data, sealer, paged):
    def encode():
        return chunks.encode(data, bytes(16), sealer=sealer, paged=paged)

    chunk_id, buffers = encode()
    stored = b"".join(buffers)
    return (
        ms_per_mib(encode),
        ms_per_mib(lambda: chunks.verify(stored, chunk_id)),
        ms_per_mib(lambda: chunks.decode_range(stored, chunk_id, 0, SIZE, sealer)),
        len(stored) / SIZE,
    )


def main():
    sources = sorted(Path(__file__).parents[2].glob("dfs/**/*.py"))
    text = b"".join(map(Path.read_bytes, sources * 2))[:SIZE]
    noise = Random(1).randbytes(SIZE)
    kinds = {"Random": (noise, None), "Text": (text, None), "Encrypted": (noise, Sealer(bytes(32)))}
    print("| Data | Form | Encode, ms/MiB | Verify, ms/MiB | Decode, ms/MiB | Stored size |")
    print("|---" * 6 + "|")
    for name, (data, sealer) in kinds.items():
        for form in "ordinary", "paged":
            figures = " | ".join(f"{x:.2f}" for x in measure(data, sealer, form == "paged"))
            print(f"| {name} | {form} | {figures} |")


if __name__ == "__main__":
    main()

"""The checks of the soak test find leaks, and accept caches that fill."""

import subprocess
import sys
from collections import Counter
from random import Random

import pytest

from tests.soak.levels import MIB, Reading, leaks
from tests.soak.readings import read_directory, read_process
from tests.support.census import leaked_objects

# MiB of the process, of its cache and of the cache's budget in cycle `n` of 90.
SOUND = {
    "constant": lambda n: (50,),
    "sawtooth": lambda n: (50 + 3 * (n % 17),),
    "growing bursts": lambda n: (50 + n * (n % 7 == 0),),
    "one step": lambda n: (50 + 30 * (n > 40),),
    "unreported cache that fills": lambda n: (50 + min(n, 30),),
    "reported cache that is still filling": lambda n: (50 + n, n, 100),
    "cache whose memory the allocator keeps": lambda n: (150, 90 - n, 100),
}
LEAKING = {
    "steadily": lambda n: (50 + n / 8,),
    "below a sawtooth": lambda n: (50 + n / 4 + 3 * (n % 10),),
    "beside a filling cache": lambda n: (50 + n + n / 8, n, 100),
    "cache that ignores its budget": lambda n: (50 + n, n, 20),
}
# The smallest leaks per hour that `README.md` promises to find, and the height of the usual noise.
SMALLEST = {
    "memory": (5 * MIB, 6 * MIB),
    "disk": (7 * MIB, MIB),
    "descriptors": (4, 2),
    "threads": (4, 2),
    "children": (4, 1),
    "metric series": (4, 0),
    "files": (10, 1),
}
LEAKY_PROGRAM = """
import os, subprocess, sys, threading
kept = []
for _ in sys.stdin:
    kept += [b"x" * (5 << 20), subprocess.Popen(["cat"], stdin=subprocess.PIPE)]
    for _ in range(4):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
        os.write(os.open(str(len(os.listdir())), os.O_CREAT | os.O_WRONLY), os.urandom(5 << 18))
    print(flush=True)
"""


@pytest.mark.parametrize("name", [*SOUND, *LEAKING])
def test_only_growth_that_no_cache_explains_is_a_leak(name):
    shape = (SOUND | LEAKING)[name]
    samples = [{("p", "memory"): Reading(*(MIB * x for x in shape(n)))} for n in range(90)]
    assert bool(leaks(samples)) == (name in LEAKING)


@pytest.mark.parametrize("kind", SMALLEST)
def test_an_hour_reveals_the_smallest_documented_leak_below_noise(kind):
    rate, noise = SMALLEST[kind]
    random, times = Random(1), range(480, 3600, 15)  # seconds of the samples after the warm-up
    for _ in range(10):
        bursts = {t: random.randint(0, noise) if t % 60 else 0 for t in times}
        assert not leaks([{("p", kind): Reading(bursts[t])} for t in times])
        assert leaks([{("p", kind): Reading(bursts[t] + rate * t // 3600)} for t in times])


def test_each_leak_of_a_real_process_is_found(tmp_path):
    command, pipe, samples = [sys.executable, "-c", LEAKY_PROGRAM], subprocess.PIPE, []
    with subprocess.Popen(command, cwd=tmp_path, stdin=pipe, stdout=pipe, bufsize=0) as child:
        for _ in range(3):
            child.stdin.write(b"\n")
            child.stdout.readline()
            samples.append(read_process("p", child.pid) | read_directory("p", tmp_path))
    kinds = "memory", "descriptors", "threads", "children", "disk", "files"
    assert leaks(samples).keys() == {("p", kind) for kind in kinds}


def test_objects_leak_if_they_keep_growing_without_a_known_bound():
    censuses = [Counter({"Table.rows": n, "Pool": min(n, 2), "Memtable.data": n}) for n in range(4)]
    assert leaked_objects(censuses) == {"Table.rows": [0, 1, 2, 3]}

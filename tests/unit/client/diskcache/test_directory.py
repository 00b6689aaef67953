"""The size of a shared cache directory, its eviction, and races between its processes."""

import errno
import os
import random
import shutil
import subprocess
import sys

import pytest

from dfs.client.diskcache import directory
from dfs.client.diskcache.directory import CacheDirectory

MIB = 1 << 20


def name(number):
    return random.Random(number).randbytes(16).hex()


def fill(cache, numbers, size=MIB // 4):
    cache.write((name(number), 0, b"x" * size) for number in numbers)


def allocated(cache):
    return sum(path.lstat().st_blocks * 512 for path in cache.path.rglob("*"))


@pytest.mark.full
def test_the_size_limit_holds_and_recently_read_files_stay(tmp_path):
    caches = CacheDirectory(tmp_path, 16 * MIB), CacheDirectory(tmp_path)
    for step in range(20):
        fill(caches[step % 2], range(10 * step, 10 * step + 10))
        assert caches[0].read(name(0), 0, 1) == b"x"
        assert step < 7 or allocated(caches[0]) == pytest.approx(16 * MIB, rel=0.1)
    assert caches[0].read(name(1), 0, 1) == b""
    CacheDirectory(tmp_path, 8 * MIB).prepare()
    fill(caches[0], range(200, 240))
    assert allocated(caches[0]) == pytest.approx(8 * MIB, rel=0.1)


def test_an_eviction_lists_a_sample_instead_of_the_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "SAMPLE", 64)
    cache, listed, scandir = CacheDirectory(tmp_path, 8 * MIB), [], os.scandir
    fill(cache, range(2200), 4096)
    before = cache.evictions
    monkeypatch.setattr(os, "scandir", lambda shard: listed.append(shard) or scandir(shard))
    CacheDirectory(tmp_path).prepare()
    assert not listed
    fill(cache, range(2200, 2220), 4096)
    assert cache.evictions > before
    assert len(listed) < directory.SHARDS / 2


def test_eviction_deletes_only_files_of_the_cache(tmp_path):
    cache, like_ours = CacheDirectory(tmp_path, 2 * MIB), "0" * 32 + ".blocks"
    cache.prepare()
    outside, shard = tmp_path / "00" / like_ours, cache.path / "00"
    foreign = [outside, cache.path / like_ours, shard / "notes", shard / like_ours / like_ours]
    for path in foreign:
        path.parent.mkdir(exist_ok=True)
        path.write_text("precious")
        os.utime(path, (0, 0))
    (cache.path / "01").symlink_to(outside.parent)
    (link := shard / f"00{'1' * 30}.blocks").symlink_to(outside)
    for through_link in link.stem, "01" * 16:
        with pytest.raises(OSError, match=r"symbolic links|Not a directory"):
            cache.write([(through_link, 0, b"data")])
    fill(cache, [number for number in range(30) if name(number) > "02"])
    assert cache.evictions > 15
    assert {path.read_text() for path in (*foreign, link)} == {"precious"}


def test_a_directory_that_others_can_access_is_not_used(tmp_path, monkeypatch):
    cache = CacheDirectory(tmp_path)
    fill(cache, [1])
    cache.path.chmod(0o755)
    with pytest.raises(PermissionError, match="mode 0700"):
        fill(cache, [2])
    cache.path.chmod(0o700)
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    with pytest.raises(PermissionError, match="belong to this user"):
        cache.read(name(1), 0, 1)


@pytest.mark.parametrize("event", ["damaged ledger", "power loss", "deleted", "emptied"])
def test_the_usage_is_counted_again(event, tmp_path, monkeypatch):
    cache = CacheDirectory(tmp_path, 8 * MIB)
    cache.prepare()
    ledger = cache.path / "ledger"
    outdated = ledger.read_bytes()
    fill(cache, range(30))
    if event == "damaged ledger":
        ledger.write_bytes(outdated[:-1])
    elif event == "power loss":
        ledger.write_bytes(outdated)
        monkeypatch.setattr(directory, "boot_id", lambda: b"another")
        cache = CacheDirectory(tmp_path)
    else:
        for path in [cache.path] if event == "deleted" else cache.path.glob("??"):
            shutil.rmtree(path)
    fill(cache, range(30, 60))
    assert allocated(cache) == pytest.approx(8 * MIB, rel=0.1)


@pytest.fixture
def small_disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-osize=8m,nr_inodes=400", "x", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


@pytest.mark.mount
def test_the_cache_gives_way_on_a_full_disk_and_recovers(small_disk):
    cache, other = CacheDirectory(small_disk), small_disk / "other"
    fill(cache, range(60))
    assert 0.19 < shutil.disk_usage(small_disk).free / (8 * MIB) < 0.35
    with other.open("wb", buffering=0) as file:

        def crowd_out():
            for number in range(100):
                file.write(bytes(shutil.disk_usage(small_disk).free))
                fill(cache, [number])

        with pytest.raises(OSError, match="of its disk is free") as raised:
            crowd_out()
    assert raised.value.errno == errno.ENOSPC
    assert not [*cache.path.rglob("*.blocks")]
    other.unlink()
    for number in range(300):  # more than there are inodes
        fill(cache, [number], 1)
    assert cache.read(name(299), 0, 9) == b"x"


@pytest.mark.mount
def test_the_cache_keeps_a_shared_disk_away_from_the_first_level(small_disk):
    subprocess.run(["mount", "-oremount,size=1032m", small_disk], check=True)
    (small_disk / "node").write_bytes(bytes(2 * MIB))
    fill(cache := CacheDirectory(small_disk), range(60))
    assert 5 * MIB < cache.used <= 6 * MIB
    (small_disk / "node").write_bytes(bytes(6 * MIB))
    cache.give_way()
    assert MIB < cache.used <= 2 * MIB


def test_a_missing_cache_directory_causes_a_warning(tmp_path):
    warnings = []
    cache = CacheDirectory(tmp_path / "ssd" / "cache", warn=warnings.append)
    cache.give_way()
    assert not warnings
    fill(cache, range(2))
    assert ["ssd/cache was missing" in text for text in warnings] == [True]


RACER = """
import random, sys
from pathlib import Path
from dfs.client.diskcache.blocks import BLOCK, CacheFormat, Corrupt
from dfs.client.diskcache.directory import CacheDirectory

cache, form = CacheDirectory(Path(sys.argv[1])), CacheFormat(b"salt", None)
rng, source, hits = random.Random(sys.argv[2]), random.Random(0).randbytes(9 * BLOCK), 0
while True:
    chunk, offset, length = rng.randrange(60), rng.randrange(4) * BLOCK, rng.randint(1, 4 * BLOCK)
    chunk_id, data = bytes([chunk]), source[chunk + offset :][:length]
    name = form.name(chunk_id)
    if rng.random() < 0.1:
        cache.write([(name, offset + rng.randrange(length), b"damage")])
    try:
        found = form.decode(chunk_id, offset, length, cache.read(name, *form.span(offset, length)))
    except Corrupt:
        found = None
    if found is None:
        cache.write([(name, *form.encode(chunk_id, offset, data))])
    else:
        assert found == data
        if (hits := hits + 1) == 100:
            print("enough hits", flush=True)
"""


@pytest.mark.full
def test_racing_processes_that_are_killed_read_no_wrong_byte_and_keep_the_size(tmp_path):
    cache = CacheDirectory(tmp_path, 16 * MIB)
    cache.prepare()
    for turn in range(3):
        commands = [[sys.executable, "-c", RACER, tmp_path, f"{turn} {n}"] for n in range(4)]
        racers = [subprocess.Popen(command, stdout=subprocess.PIPE) for command in commands]
        try:
            assert all(racer.stdout.readline() for racer in racers)
        finally:
            for racer in racers:
                racer.kill()
                racer.communicate()
        assert {racer.returncode for racer in racers} == {-9}
        cache.prepare()  # no lock is left behind
        assert allocated(cache) == pytest.approx(16 * MIB, rel=0.1)

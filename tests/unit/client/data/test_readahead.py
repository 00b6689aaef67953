"""Which patterns of reads start the read-ahead of a handle."""

from random import Random

from dfs.client.data.handles import NEAR_READS, FileHandle

PAGE = 4096
MIB = 1 << 20


def sequential(offsets, length=PAGE):
    """For each read, whether the handle takes it for a part of a sequence."""
    handle = FileHandle(None, readable=True, writable=False)
    verdicts = []
    for offset in offsets:
        handle.plan_readahead(offset, length)
        verdicts.append(handle.sequential_reads > 0)
    return verdicts


def test_random_reads_that_happen_to_be_close_start_no_read_ahead():
    random = Random(1)
    assert not any(sequential(random.randrange(0, 128 * MIB, PAGE) for _ in range(1000)))


def test_adjacent_reads_start_it_at_once_and_a_jump_ends_it():
    assert sequential([0, PAGE, 50 * MIB, 50 * MIB + PAGE]) == [True, True, False, True]


def test_large_reads_may_arrive_out_of_order():
    assert all(sequential([MIB, 0, 2 * MIB, 4 * MIB, 3 * MIB], MIB))


def test_a_scan_that_skips_pages_starts_it_after_a_few_reads():
    verdicts = sequential(range(50 * MIB, 52 * MIB, 10 * PAGE))
    assert all(verdicts[NEAR_READS:])

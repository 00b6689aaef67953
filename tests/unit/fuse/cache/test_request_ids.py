"""Only a withdrawn request counts as a gap."""

from random import Random

from dfs.fuse.cache.request_ids import STEP, RequestIds
from dfs.fuse.protocol import Opcode


def test_gaps_match_the_withdrawals_of_a_model_kernel():
    random = Random(1)
    ids = RequestIds()
    assert not ids.follows_gap(1000, Opcode.READ)  # A successor begins at any ID.
    queue, withdrawn, gaps = [], [], 0
    for unique in range(1000 + STEP, 5000, STEP):
        if random.random() < 0.3:
            assert not ids.follows_gap(unique, random.choice([Opcode.FORGET, Opcode.BATCH_FORGET]))
        else:
            (withdrawn if random.random() < 0.1 else queue).append(unique)
        while queue and random.random() < 0.45:
            first = queue.pop(0)
            later = [each for each in withdrawn if each > first]
            assert ids.follows_gap(first, Opcode.WRITE) == (later != withdrawn)
            assert not ids.follows_gap(first | 1, Opcode.INTERRUPT)
            gaps += later != withdrawn
            withdrawn = later
    assert gaps > 50

"""`ScratchList`, compared with a list."""

from random import Random

import pytest

from dfs.system import scratch
from dfs.system.scratch_list import ScratchList


def test_it_equals_a_list_and_keeps_few_values_in_memory(monkeypatch):
    monkeypatch.setattr(scratch, "IN_MEMORY", 2)
    monkeypatch.setattr(scratch, "PAGE", 3)
    random, found, model = Random(1), ScratchList(), []
    for step in range(400):
        if model and random.random() < (0.8 if step // 40 % 2 else 0.2):
            assert found.pop() == model.pop()
        else:
            found.append(step)
            model.append(step)
            assert found[-1] == step
        assert ([*reversed(found)], [*found]) == (model[::-1], model)
        assert len(found._recent) < 5
    with pytest.raises(IndexError):
        found[-len(model) - 1]

"""`dfs sim --mutants` counts a mutant as detected only if a checker reports a violation."""

import json

from dfs.cli.monitoring.sim_cmd import _find_mutants


class Scenario:
    """One mutant is detected from seed 3 on, two crash first, and one is never detected."""

    NAME = "fake"
    MUTANTS = dict.fromkeys(("seen", "crashes", "crashes_once", "unseen"), "")

    @staticmethod
    def run(seed, mutant=None):
        if mutant == "crashes":
            raise KeyError("gone")
        if mutant == "crashes_once" and seed == 1:
            raise ExceptionGroup("tasks", [ValueError("bad")])
        return ["two leaders"] if mutant != "unseen" and seed >= 3 else []


def test_a_crash_is_reported_and_does_not_count_as_a_detection(capsys):
    assert _find_mutants(Scenario, range(1, 4), True) == 2
    output = capsys.readouterr()
    assert [(row["mutant"], row["seed"], row["violation"]) for row in json.loads(output.out)] == [
        ("seen", 3, "two leaders"),
        ("crashes", None, ""),
        ("crashes_once", 3, "two leaders"),
        ("unseen", None, ""),
    ]
    assert output.err.splitlines() == [
        *(f"dfs: mutant crashes crashed with seed {seed}: KeyError: 'gone'" for seed in (1, 2, 3)),
        "dfs: mutant crashes_once crashed with seed 1: ValueError: bad",
    ]

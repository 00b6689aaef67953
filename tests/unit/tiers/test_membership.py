"""Each test is in the tier that the rules name, and no test is in none."""

import re
import subprocess
import sys

import pytest

from tests.tiers.membership import (
    LATER_SEED,
    OLD_RELEASE,
    ROOT,
    Tier,
    loss_tests,
    scenario_files,
    tier_of_file,
    tier_of_test,
)
from tests.tiers.parts import parts_of

SCENARIO = "tests/sim/test_home.py::test_x"
OTHER = "tests/integration/cluster/test_x.py::test_x"


@pytest.mark.parametrize(
    ("test_id", "marks", "tier"),
    [
        (OTHER, {"mount"}, Tier.DEFAULT),
        (OTHER, {"full"}, Tier.FULL),
        (OTHER, {"full", "slow"}, Tier.SLOW),
        (OTHER, {"full", OLD_RELEASE}, Tier.GATE),
        ("tests/sim/test_no_scenario.py::test_x", {"full"}, Tier.FULL),
        (SCENARIO, set(), Tier.GATE),
        (SCENARIO, {"full"}, Tier.GATE),
        (SCENARIO, {"full", LATER_SEED}, Tier.FULL),
        (SCENARIO, {"mutant"}, Tier.FULL),
        (SCENARIO, {"slow"}, Tier.SLOW),
        ("tests/integration/releases/test_x.py::test_x[a]", {"full"}, Tier.GATE),
    ],
)
def test_marks_and_place_decide_the_tier(test_id, marks, tier):
    assert tier_of_test(test_id, marks) is tier


@pytest.mark.parametrize("marks", [{"full"}, {"full", LATER_SEED}, {"mutant"}, {"slow"}])
def test_a_listed_loss_brings_its_test_into_the_gate(monkeypatch, marks):
    listed = frozenset({f"{OTHER}_all", f"{OTHER}_one[a]"})
    monkeypatch.setattr("tests.tiers.membership.loss_tests", lambda: listed)
    assert tier_of_test(f"{OTHER}_all[b]", marks) is Tier.GATE
    assert tier_of_test(f"{OTHER}_one[a]", marks) is Tier.GATE
    assert tier_of_test(f"{OTHER}_one[b]", marks) > Tier.GATE


def test_a_listed_loss_moves_neither_a_default_test_nor_its_slow_seeds(monkeypatch):
    monkeypatch.setattr("tests.tiers.membership.loss_tests", lambda: {OTHER})
    assert tier_of_test(f"{OTHER}[0]", set()) is Tier.DEFAULT
    assert tier_of_test(f"{OTHER}[99]", {"slow", LATER_SEED}) is Tier.SLOW


def test_the_gate_imports_a_slow_file_with_a_listed_loss(monkeypatch, tmp_path):
    path = tmp_path / "test_x.py"
    path.write_text("pytestmark = pytest.mark.slow")
    monkeypatch.setattr("tests.tiers.membership.loss_tests", lambda: {f"{path}::test_x"})
    assert tier_of_file(str(path)) is Tier.GATE


@pytest.mark.parametrize(
    ("text", "tier"),
    [
        ("pytestmark = [pytest.mark.mount, pytest.mark.full]", Tier.GATE),
        ("pytestmark = pytest.mark.slow", Tier.SLOW),
        ("pytestmark = pytest.mark.mount  # not pytest.mark.slow", Tier.DEFAULT),
        ("@pytest.mark.full", Tier.DEFAULT),
    ],
)
def test_only_the_marks_of_a_whole_file_keep_a_tier_from_importing_it(
    monkeypatch, tmp_path, text, tier
):
    monkeypatch.setattr("tests.tiers.membership.END_TO_END", (str(tmp_path),))
    (path := tmp_path / "test_x.py").write_text(text)
    assert tier_of_file(str(path)) is tier


def test_every_scenario_is_in_a_file_of_the_gate():
    text = "".join((ROOT / name).read_text() for name in scenario_files())
    modules = [path.stem for path in (ROOT / "dfs/testing").rglob("scenario_*.py")]
    assert modules
    assert [name for name in modules if not re.search(rf"from dfs.*\b{name}\b", text)] == []


def test_the_last_tier_has_every_file_with_tests():
    with_tests = {
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("*.py")
        if re.search(r"\n(def test_|async def test_|class Test)", path.read_text())
    }
    assert with_tests <= {part.partition("::")[0] for part in parts_of(Tier.ALL)}


@pytest.mark.full
def test_the_gate_collects_the_test_of_every_known_loss(tmp_path):
    """A renamed test, or one with only slow seeds, would otherwise leave the gate unnoticed."""
    listing = tmp_path / "files"
    listing.write_text("\n".join({test_id.partition("::")[0] for test_id in loss_tests()}))
    command = [sys.executable, "-m", "pytest", "--gate", f"--files={listing}", "--collect-only"]
    options = ["-q", f"--basetemp={tmp_path / 'base'}"]
    output = subprocess.check_output([*command, *options], cwd=ROOT, text=True)
    collected = set(output.splitlines())
    functions = {test_id.partition("[")[0] for test_id in collected}
    assert loss_tests() - collected - functions == set()

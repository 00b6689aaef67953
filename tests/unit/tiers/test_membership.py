"""Each test is in the tier that the rules name, and no test is in none."""

import subprocess
import sys

import pytest

from tests.tiers.membership import ROOT, Tier, files_of, loss_tests, tier_of_file, tier_of_test

SCENARIO = "tests/sim/test_x.py::test_x"
OTHER = "tests/integration/cluster/test_x.py::test_x"


@pytest.mark.parametrize(
    ("test_id", "marks", "tier"),
    [
        (OTHER, {"mount"}, Tier.DEFAULT),
        (OTHER, {"full"}, Tier.FULL),
        (OTHER, {"full", "slow"}, Tier.SLOW),
        (SCENARIO, {"full"}, Tier.GATE),
        (SCENARIO, {"full", "mutant"}, Tier.FULL),
        (SCENARIO, {"slow"}, Tier.SLOW),
        ("tests/integration/releases/test_x.py::test_x[a]", {"full"}, Tier.GATE),
    ],
)
def test_marks_and_place_decide_the_tier(test_id, marks, tier):
    assert tier_of_test(test_id, marks) is tier


def test_a_listed_loss_brings_its_test_into_the_gate(monkeypatch):
    listed = frozenset({f"{OTHER}_all", f"{OTHER}_one[a]"})
    monkeypatch.setattr("tests.tiers.membership.loss_tests", lambda: listed)
    assert tier_of_test(f"{OTHER}_all[b]", {"full"}) is Tier.GATE
    assert tier_of_test(f"{OTHER}_one[a]", {"full"}) is Tier.GATE
    assert tier_of_test(f"{OTHER}_one[b]", {"full"}) is Tier.FULL


def test_a_file_with_a_listed_loss_is_imported_by_the_gate(monkeypatch, tmp_path):
    monkeypatch.setattr("tests.tiers.membership.ROOT", tmp_path)
    monkeypatch.setattr("tests.tiers.membership.loss_tests", lambda: frozenset({"a.py::test_x"}))
    for name in ("a.py", "b.py"):
        (tmp_path / name).write_text("pytestmark = [pytest.mark.mount, pytest.mark.full]\n")
    (tmp_path / "c.py").write_text("@pytest.mark.full\ndef test_x(): ...\n")
    tiers = [tier_of_file(name) for name in ("a.py", "b.py", "c.py")]
    assert tiers == [Tier.GATE, Tier.FULL, Tier.DEFAULT]


def test_the_last_tier_has_every_file_with_tests():
    with_tests = {
        str(path.relative_to(ROOT))
        for path in (ROOT / "tests").rglob("*.py")
        if any(start in path.read_text() for start in ("\ndef test_", "\nasync def test_"))
    }
    lab = "tests/kubernetes/acceptance.py"  # tests/kubernetes/run.sh runs it on a real Kubernetes
    assert with_tests - set(files_of(Tier.SLOW)) == {lab}


@pytest.mark.full
def test_the_gate_collects_the_test_of_every_known_loss(tmp_path):
    """A renamed test, or one that is marked `slow`, would otherwise leave the gate unnoticed."""
    listing = tmp_path / "files"
    listing.write_text("\n".join({test_id.partition("::")[0] for test_id in loss_tests()}))
    command = [sys.executable, "-m", "pytest", "--gate", f"--files={listing}", "--collect-only"]
    options = ["-q", f"--basetemp={tmp_path / 'base'}"]
    output = subprocess.check_output([*command, *options], cwd=ROOT, text=True)
    collected = set(output.splitlines())
    functions = {test_id.partition("[")[0] for test_id in collected}
    assert loss_tests() - collected - functions == set()

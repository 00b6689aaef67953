"""The needs of tests, and the skips that CI accepts."""

import re
import subprocess

import pytest

from tests.support.plugins.needs import lack_of
from tests.support.plugins.skips import StrictSkips, allowed_skips, is_ci
from tests.tiers.membership import ROOT, Tier
from tests.tiers.programs import Program, programs


def outcome_in_ci(tier, test_id, message):
    report = pytest.CollectReport(test_id, "skipped", ("file", 1, f"Skipped: {message}"), [])
    return StrictSkips(tier).judge(report).outcome


def shell(script, root=ROOT):
    command = ["bash", "-uc", f'ROOT=$1; . "$0"; {script}', ROOT / "tests/tiers/programs.sh", root]
    return subprocess.check_output(command, text=True).splitlines()


def test_only_the_default_tier_may_lack_privileges():
    outcomes = [outcome_in_ci(tier, "tests/a.py", "needs privileges (root)") for tier in Tier]
    assert outcomes == ["skipped", "failed", "failed", "failed", "failed"]


def test_no_tier_may_lack_a_program():
    outcomes = {outcome_in_ci(tier, "tests/a.py", "needs the program helm") for tier in Tier}
    assert outcomes == {"failed"}


def test_an_entry_for_a_file_quotes_that_file_and_covers_no_other():
    entries = [entry for entry in allowed_skips() if entry.tests]
    assert entries
    for entry in entries:
        assert entry.message in (ROOT / entry.tests).read_text()
        assert outcome_in_ci(Tier.GATE, f"{entry.tests}::test", entry.message) == "skipped"
        assert outcome_in_ci(Tier.GATE, "tests/a.py::test", entry.message) == "failed"


@pytest.mark.parametrize("value", ["true", "1", "", "false", "0"])
def test_the_variable_ci_is_a_truth_value(monkeypatch, value):
    monkeypatch.setenv("CI", value)
    assert is_ci() == (value in ("true", "1"))


def test_kernel_versions_are_compared_as_numbers():
    assert lack_of("Linux 2.100") is None
    assert lack_of("Linux 100.0") == "needs Linux 100.0 or newer"


def test_a_misspelled_need_is_an_error_and_no_skip():
    with pytest.raises(ValueError, match=re.escape("programs.txt")):
        lack_of("kubctl")


@pytest.mark.parametrize("tier", Tier)
def test_the_script_and_the_tests_read_the_same_programs(tier):
    lines = shell(f"for source in debian server conda; do programs_of {tier} $source; done")
    wanted = [f"{p.location} {p.packages}" for p in programs().values() if p.tier <= tier]
    assert sorted(lines) == sorted(wanted)


def test_the_script_installs_exactly_what_the_tests_would_miss(tmp_path):
    locations = {"a": "sh", "b": "no-such-command", "c": "/usr/*/env", "d": "/usr/*/no-such-file"}
    table = tmp_path / "tests/tiers/programs.txt"
    table.parent.mkdir(parents=True)
    table.write_text("".join(f"gate {place} debian {name}\n" for name, place in locations.items()))
    listed = [Program(Tier.GATE, place, "debian", name) for name, place in locations.items()]
    assert [program.packages for program in listed if not program.find()] == ["b", "d"]
    assert shell("missing_debian_packages full", tmp_path) == ["b", "d"]
    assert shell("missing_debian_packages default", tmp_path) == []

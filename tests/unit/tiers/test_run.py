"""The runner, in a copy of the test machinery that has a few small tests of its own."""

import signal
import sys
from unittest import mock

import pytest

from tests import conftest
from tests.support.waiting import wait_until
from tests.tiers import durations

pytestmark = pytest.mark.full


def test_the_gate_runs_each_of_its_parts_once_and_repeats_no_failure(project):
    seeds = "parametrize('seed', range(3, 9))"
    project.add("sim/test_lease_hazards.py", "note(f'seed{seed}')", ["full", seeds], "seed")
    project.add("unit/test_old.py", "note('old')", ["full"], "released")
    project.add("sim/test_oplock_hazards.py", "note('mutant')", ["full", "mutant"])
    project.add("unit/test_costly.py", "note('costly')", ["full"])
    project.add("unit/test_red.py", "note('red'); assert 1 == 2")
    status, output = project.run("gate")
    assert project.ran() == ["kernel", "linters", "old", "pyfuse3", "red", "seed3", "seed4"]
    assert status == 1
    assert output.count("FAILED tests/unit/test_red.py::test_shared") == 2  # again at the end
    assert output.endswith("\n5 passed, 1 failed, 0 skipped\n")


def test_the_default_tier_over_its_budget_fails_although_its_tests_pass(project):
    project.add("integration/test_costly.py", "pass")
    assert project.run("default", "tests/integration")[0] == 0
    project.write("tests/tiers/durations/default.tsv", "451\t1\ttests/integration/test_costly.py\n")
    status, output = project.run("default", "tests/integration")
    assert status == 1
    assert "451.0  tests/integration/test_costly.py" in output


def test_the_gate_over_its_budget_passes_with_a_warning(project):
    project.write("tests/tiers/durations/gate.tsv", "2801\t1\tlinters\n")
    status, output = project.run("gate", "linters")
    assert (status, "WARNING: The gate tier needs" in output) == (0, True)


@pytest.mark.mount  # for root
def test_recording_counts_detached_processes_and_keeps_the_other_files(project):
    burn = "import time\\nwhile time.process_time() < 1: pass"
    project.add(
        "integration/test_daemon.py",
        f"subprocess.check_output(['setsid', '--fork', {sys.executable!r}, '-c', '{burn}'])",
    )
    project.add("integration/test_light.py", "pass")
    path = project.write(
        "tests/tiers/durations/gate.tsv", "7\t8\tlinters\n1\t1\ttests/test_gone.py\n"
    )
    assert project.run("gate", "--record", "tests/integration/test_daemon.py")[0] == 0
    stored = durations.read(path)
    assert stored.keys() == {"linters", "tests/integration/test_daemon.py"}
    assert stored["linters"] == durations.Duration(7, 8)
    assert stored["tests/integration/test_daemon.py"].cpu > 1


@pytest.mark.mount  # for root
@pytest.mark.parametrize("end", ["os._exit(0)", "os.kill(os.getpid(), 9)"])
def test_a_lane_that_ends_early_fails_and_is_not_recorded(project, end):
    project.add("integration/test_ends.py", end)
    status, output = project.run("default", "--record", "tests/integration")
    assert (status, "was cut short" in output) == (1, True)
    assert output.endswith("\n0 passed, 1 failed, 0 skipped\n")
    assert (project.root / "tests/tiers/durations/default.tsv").read_text() == ""


def test_a_lane_does_not_share_the_cpu_time_of_the_runners_session(project):
    project.add("integration/test_session.py", "note(str(os.getsid(0) == os.getpgid(0)))")
    project.run("default", "tests/integration")
    assert project.ran() == ["True"]


def test_a_signal_lets_the_running_test_clean_up_and_shows_earlier_failures(project):
    body = "try: note('started'); time.sleep(600)\n    finally: note('cleaned')"
    project.add("integration/test_waits.py", body)
    project.write("tests/tiers/durations/default.tsv", "0\t0\ttests/integration/test_red.py\n")
    project.add("integration/test_red.py", "assert 1 == 2")
    with project.start("default", "tests/integration") as process:
        wait_until(project.ran, 120, "the start of the test")
        process.terminate()
        output, _ = process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert "FAILED tests/integration/test_red.py" in output
    assert project.ran() == ["cleaned", "started"]
    assert output.endswith("\n0 passed, 1 failed, 0 skipped\n")


@pytest.mark.parametrize(
    ("ci", "expected_status", "total"),
    [("", 0, "1 passed, 0 failed, 2 skipped"), ("true", 1, "1 passed, 1 failed, 1 skipped")],
)
def test_a_missing_program_is_named_and_fails_only_in_ci(
    project, monkeypatch, ci, expected_status, total
):
    monkeypatch.setenv("CI", ci)
    project.write("tests/tiers/programs.txt", "default absent debian its-package\n")
    project.add("integration/test_green.py", "note('green')")
    project.add("integration/test_kernel.py", "note('kernel')", ["needs('Linux 100.0')"])
    project.add("integration/test_program.py", "note('program')", ["needs('absent')"])
    status, output = project.run("default", "tests/integration")
    assert (status, output.splitlines()[-1]) == (expected_status, total)
    assert project.ran() == ["green"]
    assert "1  needs Linux 100.0 or newer" in output
    assert "apt-get install its-package" in output


def test_a_skip_during_collection_fails_in_ci(project, monkeypatch):
    monkeypatch.setenv("CI", "true")
    project.write("tests/integration/test_a.py", "import pytest\npytest.importorskip('absent')")
    status, output = project.run("default", "tests/integration")
    assert (status, output.splitlines()[-1]) == (1, "0 passed, 1 failed, 0 skipped")
    assert "allowed_skips.toml" in output


@pytest.mark.parametrize(("first", "stops"), [(KeyboardInterrupt, True), (ValueError, False)])
def test_an_interrupt_ends_pytest_although_a_cleanup_has_replaced_it(first, stops):
    error = OSError("the cleanup has failed")
    error.__context__ = first()
    item = mock.Mock(session=mock.Mock(shouldstop=False))
    conftest.pytest_runtest_makereport(item, mock.Mock(excinfo=mock.Mock(value=error)))
    assert bool(item.session.shouldstop) == stops

"""A long run continues where it stopped, and reports as passed only what has passed on this tree."""

import signal
import subprocess

import pytest

from tests.support.waiting import wait_until
from tests.tiers.run import INCOMPLETE

pytestmark = pytest.mark.full

RESULTS = "tests/tiers/results.tsv"
WAITS = "note('b')\n    for _ in range(2400): os.path.exists('switch') or time.sleep(0.05)"


def add_batch(project, **bodies):
    """Add files that once took no time, and therefore run in one process."""
    lines = []
    for name, body in bodies.items():
        project.add(f"unit/test_{name}.py", body)
        lines.append(f"tests/unit/test_{name}.py\tfull\tpassed\told\t2020-01-01T00:00Z\t0.0\n")
    project.write(RESULTS, "".join(lines))


def go_on(project, minutes=10, path="tests/unit"):
    return project.run("full", "--stale", str(minutes), path)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_run_continues_where_it_stopped(project, number):
    add_batch(project, a="note('a')", b=WAITS)
    with project.start("full", "tests/unit") as process:
        wait_until(lambda: project.ran() == ["a", "b"], 120, "the start of the second file")
        if number == signal.SIGKILL:
            results = project.root / RESULTS
            wait_until(lambda: results.read_text().count("old") == 1, 120, "the first result")
        process.send_signal(number)
        process.communicate()
    project.write("switch", "")
    status, output = go_on(project, minutes=0)
    assert (status, "not run  tests/unit/test_b.py" in output) == (INCOMPLETE, True)
    assert go_on(project)[0] == 0
    assert project.ran() == ["a", "b", "b"]


def test_an_interrupt_ends_the_run_although_a_test_consumes_the_signal(project):
    # The wake-up descriptor also gets a signal that arrives just before the read.
    catch = "import signal; r, w = os.pipe(); os.set_blocking(w, False); signal.set_wakeup_fd(w)"
    catch += "; signal.signal(signal.SIGINT, lambda *_: None)"
    add_batch(project, a=f"{catch}; note('a'); os.read(r, 1)", b="note('b')")
    with project.start("full", "tests/unit") as process:
        wait_until(lambda: project.ran() == ["a"], 120, "the start of the first file")
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert project.ran() == ["a"]


def test_a_pass_counts_only_for_the_same_files(project):
    add_batch(project, a="note('a')")
    source = project.write("product.py", "old")
    assert go_on(project)[0] == 0
    source.write_text("new")
    assert go_on(project, minutes=0)[0] == INCOMPLETE
    source.write_text("old")
    subprocess.run(["git", "add", "."], cwd=project.root, check=True)
    assert go_on(project)[0] == 0
    source.unlink()
    assert go_on(project, minutes=0)[0] == INCOMPLETE
    assert project.ran() == ["a"]


def test_an_edit_during_the_run_voids_its_results_even_if_it_is_undone(project):
    add_batch(project, a="os.system('printf new > product.py; printf old > product.py')")
    project.write("product.py", "old")
    status, output = go_on(project)
    assert (status, "product.py has changed" in output) == (INCOMPLETE, True)
    assert go_on(project, minutes=0)[0] == INCOMPLETE


def test_no_file_starts_after_the_time_limit(project):
    add_batch(project, a="note('a'); time.sleep(3)", b="note('b')")
    assert go_on(project, minutes=0.05)[0] == INCOMPLETE
    assert project.ran() == ["a"]


@pytest.mark.parametrize("failure", ["1 / 0", "os._exit(0)"])
def test_a_failed_file_blocks_no_other_and_runs_again_only_by_name(project, failure):
    add_batch(project, a=f"os.path.exists('switch') or {failure}", b="note('b')")
    assert go_on(project)[0] == 1
    project.write("switch", "")
    status, output = project.run("full", "--stale", "0.3")  # too short for the new parts
    assert (status, "failed   tests/unit/test_a.py" in output) == (1, True)
    assert project.ran() == ["b"]
    assert go_on(project, path="tests/unit/test_a.py")[0] == 0


@pytest.mark.parametrize(
    "failure",
    ["import atexit; atexit.register(os._exit, 139)", "request.session.addfinalizer(pytest.fail)"],
)
def test_a_failure_after_the_last_test_leaves_no_pass(project, failure):
    add_batch(project, a="pass", b="1 / 0")
    project.add("unit/test_a.py", failure, arguments="request")
    status, output = go_on(project)
    assert (status, "failed   tests/unit/test_a.py" in output) == (1, True)


def test_the_lab_and_the_guest_are_parts_and_a_skip_is_no_pass(project):
    body = "os.path.exists('switch') or pytest.skip('no'); note(os.getenv('DFS_LAB', 'guest'))"
    project.add("kubernetes/acceptance.py", body)
    project.add("guest/test_server.py", body, ["slow"])
    arguments = ("all", "--stale", "90", "tests/kubernetes", "tests/guest")
    status, output = project.run(*arguments)
    assert status == INCOMPLETE
    assert "skipped  tests/kubernetes/acceptance.py::test_shared" in output
    assert "skipped  tests/guest/test_server.py" in output
    project.write("switch", "")
    assert project.run(*arguments)[0] == 0
    assert project.ran() == ["guest", "test_shared"]

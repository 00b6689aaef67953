"""Every transcript in the manual is replayed on real processes; `pages.py` has the rules.

With `pytest -s` the test prints each command and its real output.
"""

import time

import pytest
from manual.pages import ROOT, Step, all_pages, steps_of
from manual.shell import Shell

from tests.support.plugins.needs import require
from tests.support.plugins.tiers import tiered

REPEAT_SECONDS = 120
MANUAL = [page for page in all_pages() if page == "README.md" or page.startswith("docs/")]
PAGES = [page for page in MANUAL if steps_of((ROOT / page).read_text())]


def replay(steps):
    if any("minio server" in step.command for step in steps):
        require("minio")
    with Shell() as shell:
        for step in steps:
            deadline = time.monotonic() + (REPEAT_SECONDS if step.repeats else 0)
            while True:
                status, output = shell.run(step.command)
                missing = step.missing(output)
                if (status == step.status and missing is None) or time.monotonic() >= deadline:
                    break
                time.sleep(1)
            shown = f"$ {step.command}\n{output}"
            print(shown, end="")
            assert status == step.status, f"exit status {status}:\n{shown}"
            assert missing is None, f"the output lacks {missing!r}:\n{shown}"


@pytest.mark.mount
@pytest.mark.parametrize("page", tiered(PAGES))  # README.md comes first
def test_the_commands_of_a_page_work(page):
    replay(steps_of((ROOT / page).read_text()))


@pytest.mark.mount
def test_a_wrong_transcript_fails():
    replay([Step("x=apples"), Step("echo 12 $x in all; echo more", ["3 apples ..."])])
    with pytest.raises(AssertionError, match="lacks '3 pears'"):
        replay([Step("echo 3 apples", ["3 pears"])])
    with pytest.raises(AssertionError, match="lacks 'one'"):
        replay([Step("echo one; echo two", ["two", "one"])])
    with pytest.raises(AssertionError, match="exit status 1"):
        replay([Step("false")])
    with pytest.raises(AssertionError, match="exit status 0"):
        replay([Step("true  # exit status 1")])

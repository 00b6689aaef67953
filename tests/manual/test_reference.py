"""The generated reference pages match the code."""

import re
import subprocess

import click
import pytest
from manual.generate import GENERATORS, generate
from manual.pages import ROOT
from manual.reference import commands, configuration, metrics


def git_grep(*words):
    return subprocess.check_output(["git", "grep", *words], cwd=ROOT, text=True).split()


@pytest.mark.parametrize("page", GENERATORS)
def test_the_page_is_current(page):
    current = (ROOT / page).read_text() == generate(page)
    assert current, f"{page} is stale: run `python tests/manual/generate.py`"


def test_a_help_screen_does_not_depend_on_earlier_calls_of_its_command():
    command = click.Command("child")
    command.make_context("child", [])
    group = click.Group(commands=[command], context_settings=commands.cli.context_settings)
    _, child = commands.contexts(group)
    assert "-h, --help" in child.get_help()


def test_every_environment_variable_is_described():
    used = git_grep("-ohE", r"\bDFS_[A-Z_]+", "--", ":!tests", ":!*.md", ":!.ci")
    described = re.findall(r"\bDFS_[A-Z_]+", configuration.VARIABLES)
    assert set(described) == set(used)


def test_every_module_that_defines_metrics_is_read():
    found = git_grep(
        "-lE", r"page\.(gauge|counter|summary|histogram|table)\(", "--", "*.py", ":!tests"
    )
    assert set(found) == {*metrics.SOURCES, metrics.SHARED}

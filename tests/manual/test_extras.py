"""The manual lists all extras, and nothing advises installing dfs from a package index.

The project does not own its name on PyPI, so such advice would install another author's code.
"""

import re
import subprocess
import tomllib

import pytest
from manual.pages import ROOT

BY_NAME = re.compile(
    r"""\b(?:pip[x3]?|uv(?:\ tool)?)\ (?:install|add|run)  # an installer,
    (?:[\s'"]+-[\w-]+)*[\s'"]+dfs(?![\w/-])                # its flags and the bare name;
    |(?<![\w/.-])dfs\[[\w,{}]+\]                           # or extras without a path
    """,
    re.VERBOSE,
)


def test_no_message_or_page_installs_dfs_by_name():
    command = ["git", "grep", "-lIE", r"pip|uv |dfs\[", "--", ":!tests", ":!pyproject.toml"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert "docs/install.md" in names
    assert [name for name in names if BY_NAME.search((ROOT / name).read_text())] == []


@pytest.mark.parametrize(
    ("text", "by_name"),
    [
        ("pip install dfs", True),
        ("pipx install --force\n    'dfs>=0.4'", True),
        ("needs the extra `dfs[{extra}]`", True),
        ("pipx install --force '/opt/dfs[s3]'", False),
        ("pip install dfs-0.4.0-py3-none-any.whl", False),
        ("helm install dfs deploy/k8s/chart", False),
    ],
)
def test_the_check_distinguishes_a_name_from_a_path(text, by_name):
    assert bool(BY_NAME.search(text)) == by_name


def test_the_manual_lists_every_extra_for_users():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    for_users = {name for name in extras if not re.search("test|bench", name)}
    section = (ROOT / "docs/install.md").read_text().partition("### Extras")[2].partition("\n#")[0]
    assert set(re.findall(r"^\| `(\w+)`", section, re.MULTILINE)) == for_users


def test_every_pipx_command_with_extras_replaces_the_installation():
    pages = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    commands = re.findall(r"pipx install .*\[.*", pages)
    assert commands
    assert [command for command in commands if "--force" not in command] == []

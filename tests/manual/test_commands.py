"""Every `dfs` command in an `sh` or `console` block names existing commands and options."""

import re
import shlex
from itertools import takewhile

import click
import pytest
from manual.pages import ROOT, all_pages, blocks, transcript

from dfs.cli.commands import cli

OPERATORS = set("();<>|&")
# After these, `dfs` is a namespace, a driver, a user or a release name and not the command.
NAMES_SOMETHING = {"-n", "--namespace", "namespace", "-d", "--driver", "-t", "-u", "-o", "-g"}
NAMES_SOMETHING |= {"install", "uninstall", "upgrade", "cd", "chown", "grep"}


def scripts(text):
    yield from blocks(text, "sh")
    for body in blocks(text, "console"):
        yield from (step.command for step in transcript(body))


def calls(script):
    """The arguments of each `dfs` command, also behind ssh, sudo or docker and inside quotes."""
    for line in script.replace("\\\n", " ").splitlines():
        if not re.search(r"\bdfs ", line):
            continue
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        words = list(lexer)
        for i, word in enumerate(words):
            if " " in word:
                yield from calls(word)
            elif word.rpartition("/bin/")[2] == "dfs" and not NAMES_SOMETHING & {*words[:i][-1:]}:
                yield list(takewhile(lambda w: not w or set(w) - OPERATORS, words[i + 1 :]))


def mistake(arguments):
    """The first word that is not a command or an option at its position, or None."""
    command, words = cli, iter(arguments)
    for word in takewhile(lambda word: word != "--", words):
        ctx = click.Context(command, **{**cli.context_settings, **command.context_settings})
        params = [p for p in command.get_params(ctx) if isinstance(p, click.Option)]
        options = {name: p for p in params for name in (*p.opts, *p.secondary_opts)}
        if word.startswith("-") and word != "-":
            long, assigned, _ = word.partition("=")
            names = [long] if word.startswith("--") else [f"-{letter}" for letter in word[1:]]
            for name in names:
                if name not in options:
                    return word
                if not options[name].is_flag:
                    if not assigned and name == names[-1]:
                        next(words, None)
                    break
        elif isinstance(command, click.Group):
            if word.startswith("$"):
                return None
            if (command := command.get_command(ctx, word)) is None:
                return word
    return None


def test_the_pages_use_existing_commands_and_options():
    found = [
        (page, arguments)
        for page in all_pages()
        for script in scripts((ROOT / page).read_text())
        for arguments in calls(script)
    ]
    assert len(found) > 100
    wrong = [f"{page}: dfs {shlex.join(words)}" for page, words in found if mistake(words)]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("dfs --cluster x put -rp a v:/ | head -1  # dfs nothing", [None]),
        ("dfs volume make v && dfs ls --nothing v:/", ["make", "--nothing"]),
        ("ssh host 'sudo dfs put -rZ a v:/'", ["-rZ"]),
        ("kubectl -n dfs exec pod -- dfs cluster \\\n  state", ["state"]),
    ],
)
def test_the_check_finds_mistakes(script, expected):
    assert [mistake(arguments) for arguments in calls(script)] == expected

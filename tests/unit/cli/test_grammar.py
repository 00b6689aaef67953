"""The rules that make the command line easy to guess hold for every command."""

import re

import click
import pytest

from dfs.cli.commands import cli
from dfs.cli.common.spellings import GUESSES
from dfs.cli.runner import run


def walk(command=cli, path=()):
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from walk(command.get_command(context, name), (*path, name))


COMMANDS = dict(walk())
OPTIONS = {
    " ".join((*path, flag)): option
    for path, command in COMMANDS.items()
    for option in command.params
    if isinstance(option, click.Option)
    for flag in option.opts
}
# Only these options take a number without a unit. A new time or size does not belong here.
UNITLESS = {
    *("--base-port", "--copies", "--count", "--disks", "--epoch", "--files", "--full-every"),
    *("--gid", "--jobs", "--keep", "--limit", "--max-depth", "--max-requests", "--max-volumes"),
    *("--n", "--nightly", "--nodes", "--pr", "--pw", "--r", "--rows", "--sites", "--w"),
    *("--by", "--max-delete", "--weight", "--workers", "--zones"),
}


def parse(name, text):
    return OPTIONS[name].process_value(click.Context(cli), text)


def options_matching(pattern):
    found = [
        name
        for name, option in OPTIONS.items()
        if not option.is_flag and re.search(pattern, f"{name.split()[-1]} {option.metavar}")
    ]
    assert found
    return found


def test_plain_numbers_are_used_only_for_quantities_without_a_unit():
    plain = (type(click.INT), type(click.FLOAT), click.IntRange, click.FloatRange)
    for name, option in OPTIONS.items():
        assert type(option.type) not in plain or UNITLESS & set(option.opts), name


def test_every_timeout_takes_a_duration_and_a_bare_number_means_seconds():
    for name in options_matching("timeout|wait|interval|seconds|expires|DURATION|SECONDS"):
        assert parse(name, "10m") == parse(name, "600") == 600, name
        with pytest.raises(click.BadParameter):
            parse(name, "soon")


def test_every_size_takes_a_unit():
    for name in options_matching(r"size(?!d)|bytes|memory|SIZE|MIB"):
        assert parse(name, ["1G"] if OPTIONS[name].multiple else "1G"), name


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("mount --cache", "128", 128),
        ("mount --cache", "1G", 1024),
        ("mount-service --memory", "512", 512),
        ("mount-service --memory", "1.5GiB", 1536),
        ("cluster apply --wait", "0", 0),
        ("cluster wait --timeout", "1e3", 1000),
        ("--timeout", ".5", 0.5),
    ],
)
def test_values_keep_the_unit_of_their_option(name, text, value):
    assert parse(name, text) == value


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("mount --cache", "500K"),
        ("mount --cache", "none"),
        ("mount --cache", "2000000.5"),
        ("mount-service --memory", "100M"),
        ("top --interval", "2h"),
        ("--timeout", "0s"),
        ("--timeout", "nan"),
    ],
)
def test_values_outside_the_range_are_refused(name, text):
    with pytest.raises(click.BadParameter):
        parse(name, text)


@pytest.mark.parametrize("words", [("delete", "remove", "rm"), ("list", "ls")])
def test_every_group_accepts_the_synonyms_of_its_commands(words):
    paths = [path for path in COMMANDS if path[1:] and path[-1] in words]
    assert len(paths) > 5
    for path in paths:
        group = COMMANDS[path[:-1]]
        for word in words:
            assert group.resolve_command(click.Context(group), [word])[1] is COMMANDS[path], path


def test_options_have_their_other_spellings():
    for name, option in OPTIONS.items():
        meaning = "--follow" if name.startswith("tail ") else "--force"
        assert ("-f" in option.opts) == (meaning in option.opts), name
        assert "--expires" in option.opts or not {"--valid", "--for"} & set(option.opts), name
    assert OPTIONS["hints drop --node"] is OPTIONS["hints drop --at"]


def test_help_shows_one_long_spelling_of_each_option():
    for name, option in OPTIONS.items():
        if record := option.get_help_record(click.Context(cli)):
            assert record[0].partition(" / ")[0].count("--") <= 1, name


def test_every_mistyped_command_is_suggested(capsys):
    for *group, name in filter(None, COMMANDS):
        assert run([*group, name + "x"]) == 2
        assert repr(name) in capsys.readouterr().err.partition("Did you mean")[2]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("status", "cluster status"),
        ("unmount", "umount"),
        ("volume help", "volume --help"),
        ("node add", "cluster node add"),
        ("node rm", "cluster node remove"),
        ("snapshot restore", "snapshot rollback"),
    ],
)
def test_a_likely_guess_names_the_right_command(capsys, typed, meant):
    assert run(typed.split()) == 2
    assert f"Did you mean `dfs {meant}`?" in capsys.readouterr().err


def test_all_advice_names_existing_commands():
    for command in GUESSES.values():
        assert run([*command.split(), "--help"]) == 0

"""Every way to mount a volume offers the options of the one table, and applies its rules."""

import json
import subprocess
import sys
from argparse import Namespace
from typing import get_type_hints

import pytest
import trio
from click.testing import CliRunner

from dfs.cli import mount_helper
from dfs.cli.volumes import mount_cmd
from dfs.csi.protocol import CLASSES
from dfs.csi.refusal import Refused
from dfs.csi.requests import VolumeAccess
from dfs.errors import ConfigError, InvalidArgument
from dfs.fuse import program
from dfs.fuse.arguments import MountArguments, for_mount_processes
from dfs.mounts.fstab import program_arguments
from dfs.mounts.mount_options import CONFLICTS, MOUNT_OPTIONS
from dfs.mountservice import dockervolume

BY_KEY = {option.key: option for option in MOUNT_OPTIONS}
# A valid value, other than the default, for each option that takes one.
VALUES = {
    "at": "yesterday",
    "after_conflict": "reopen",
    "anon": "7:8",
    "map_uid": "1:2",
    "map_gid": "3:4",
    "gid": 0,
    "transport": "pyfuse3",
    "metrics": "127.0.0.1:9",
    "cache": 128,
    "cache_dir": "/var/cache/dfs",
    "cache_size": "1G",
    "source": "name",
}
ON_BY_DEFAULT = ("hard", "survive")
every_option = pytest.mark.parametrize("option", MOUNT_OPTIONS, ids=lambda option: option.name)


def written(option):
    """The option as in /etc/fstab."""
    return option.name if option.is_switch else f"{option.name}={VALUES[option.key]}"


def with_required(option):
    required = {"anon": "root_squash", "cache_size": "cache_dir"}.get(option.key)
    return [option, BY_KEY[required]] if required else [option]


def parsed(option):
    value = True if option.is_switch else VALUES[option.key]
    return [value] if option.multiple else value


def configure(directory, options):
    lines = (f"{one.name} = {json.dumps(parsed(one))}" for one in options)
    (directory / "dfs.toml").write_text("\n".join(["[mount]", *lines]))


def received(flags):
    """What the mount process reads from these flags."""
    return vars(program.parse(["--volume", "v", *flags, "/m"]))


@pytest.fixture
def started(tmp_path, monkeypatch):
    """The flags of each mount process that `dfs mount` would start; no cluster is contacted."""
    for name in ("DFS_CONFIG", "DFS_SURVIVE", "DFS_FUSE_TRANSPORT"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "cluster.json").write_text("{}")
    (tmp_path / "m").mkdir()
    monkeypatch.setenv("DFS_CLUSTER", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    calls = []
    monkeypatch.setattr(mount_cmd, "run_async", lambda *_: (b"id", None, None))
    monkeypatch.setattr(
        "dfs.admin.mounting.mounts.start_mount", lambda *args: calls.append(args[3])
    )
    return calls


def dfs_mount(*flags):
    return CliRunner().invoke(mount_cmd.mount, ["--cluster=.", *flags, "v", "m"])


@every_option
def test_a_flag_of_dfs_mount_reaches_the_mount_process(option, started):
    assert dfs_mount().exit_code == 0
    assert dfs_mount(*(f"--{written(one)}" for one in with_required(option))).exit_code == 0
    assert started[0] == []
    is_default = received(started[0])[option.key] == parsed(option)
    assert is_default == (option.key in ON_BY_DEFAULT)
    assert received(started[1])[option.key] == parsed(option)


@every_option
def test_an_option_in_fstab_reaches_the_mount_process(option, started):
    with pytest.raises(SystemExit) as ended:
        mount_helper.mount_main(["v", "m", "-o", ",".join(map(written, with_required(option)))])
    if option.hidden:
        assert ended.value.code == mount_helper.USAGE
    else:
        assert received(started[0])[option.key] == parsed(option)


@every_option
def test_an_option_in_the_file_reaches_the_mount_process(option, started, tmp_path):
    configure(tmp_path, with_required(option))
    done = dfs_mount()
    if option.in_config:
        assert received(started[0])[option.key] == parsed(option)
    else:
        assert "there is no such option" in str(done.exception)


def from_docker(option):
    name, _, value = written(option).partition("=")
    return dockervolume.parse("v", {name: value}).mount("/m").all_options


def from_csi(option):
    capability = CLASSES["VolumeCapability"](
        mount={"mount_flags": [written(option)]}, access_mode={"mode": "MULTI_NODE_MULTI_WRITER"}
    )
    return VolumeAccess.of(capability).options


@every_option
@pytest.mark.parametrize("front_end", [from_docker, from_csi, lambda option: [written(option)]])
def test_containers_get_only_the_options_meant_for_them(option, front_end):
    if option.name in (
        "after-conflict",
        "at",
        "metrics",
        "cache",
        "cache-dir",
        "cache-size",
        "source",
        "image",
        "dev",
        "suid",
        "syncfs",
        "writeback-cache",
    ):
        with pytest.raises((InvalidArgument, Refused), match="there is no option"):
            program_arguments(front_end(option))
    else:
        assert received(program_arguments(front_end(option)))[option.key] == parsed(option)


@pytest.mark.parametrize("keys", CONFLICTS, ids="+".join)
def test_conflicts_are_refused_everywhere(keys, started):
    pair = [BY_KEY[key] for key in keys]
    flags = [f"--{written(option)}" for option in pair]
    message = f"--{pair[0].name} and --{pair[1].name} cannot be used together"
    done = dfs_mount(*flags)
    assert (done.exit_code, started) == (2, [])
    assert message in done.output

    if {*keys} <= {"read_only", "at", "exclusive"}:
        with pytest.raises(SystemExit, match="2"):
            received(flags)
    else:
        with pytest.raises(ConfigError, match=message):
            trio.run(program.mount, Namespace(**received(flags)), program.ReadyNotifier(None))
    if all(option.in_containers for option in pair):
        with pytest.raises(InvalidArgument, match="cannot be used together"):
            dockervolume.parse("v", dict(written(one).partition("=")[::2] for one in pair)).check()


@pytest.mark.parametrize("keys", [keys for keys in CONFLICTS if "at" not in keys], ids="+".join)
def test_a_flag_overrides_a_conflicting_option_in_the_file(keys, started, tmp_path):
    for flag, stored in (map(BY_KEY.get, keys), map(BY_KEY.get, keys[::-1])):
        configure(tmp_path, [stored])
        assert dfs_mount(f"--{written(flag)}").exit_code == 0
        assert started.pop() == [f"--{written(flag)}"]


@pytest.mark.parametrize(
    ("key", "in_fstab"),
    [("xattrs", "noxattr"), ("acls", "noacl"), ("hard", "soft"), ("survive", "no-survive")],
)
def test_a_switch_that_may_be_on_by_default_can_be_turned_off(key, in_fstab, started, tmp_path):
    assert dfs_mount(f"--{BY_KEY[key].off}").exit_code == 0
    with pytest.raises(SystemExit):
        mount_helper.mount_main(["v", "m", "-o", in_fstab])
    (tmp_path / "dfs.toml").write_text(f"[mount]\n{key} = false")
    assert dfs_mount().exit_code == 0
    for in_docker in ({key: "false"}, {in_fstab: ""}):
        started.append(dockervolume.parse("v", in_docker).mount("/m").arguments())
    assert [received(each)[key] for each in started] == [False] * 5


def test_a_container_has_a_hard_mount_that_survives_with_either_transport():
    for options in ({}, {"transport": "pyfuse3"}):
        values = received(dockervolume.parse("v", options).mount("/m").arguments())
        assert (values["hard"], values["survive"]) == (True, True)


@pytest.mark.parametrize(
    ("flags", "variable", "survives"),
    [
        ("--at=yesterday", "", False),
        ("--transport pyfuse3", "", False),
        ("", "pyfuse3", False),
        ("--transport=kernel", "pyfuse3", True),
        ("--survive", "pyfuse3", True),
    ],
)
def test_survival_is_not_implied_for_mounts_that_cannot_have_it(
    flags, variable, survives, monkeypatch
):
    monkeypatch.setenv("DFS_FUSE_TRANSPORT", variable)
    assert received(flags.split())["survive"] is survives


@every_option
def test_a_supervisor_passes_an_option_on(option):
    words = ["/m", "--volume=v", "--soft", "--log", "l", "--verbose", "--ready-fd=7"]
    given = program.parse([*words, f"--{written(option)}"])
    passed = for_mount_processes(given)
    assert (program.parse(passed), passed[-1]) == (given, "/m")


@pytest.mark.parametrize("flag", ["--dev", "--suid"])
def test_only_root_can_enable_devices_and_set_id_bits(flag, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="only root can"):
        trio.run(program.mount, Namespace(**received([flag])), program.ReadyNotifier(None))


def test_the_cache_has_a_default_and_a_minimum(started):
    assert received([])["cache"] == 64
    assert (dfs_mount("--cache=0").exit_code, dfs_mount("--cache=1X").exit_code) == (2, 2)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--cache-size=1G", "needs --cache-dir"),
        ("--cache-dir=here", "not an absolute path"),
        *((f"--cache-dir=/c --cache-size={s}", "at least 64M") for s in ("500", "none", "big")),
    ],
)
def test_wrong_options_of_the_disk_cache_are_refused(flags, message, started):
    done = dfs_mount(*flags.split())
    assert (done.exit_code, started) == (2, [])
    assert message in done.output


def test_an_empty_cache_dir_overrides_the_file(started, tmp_path):
    configure(tmp_path, with_required(BY_KEY["cache_size"]))
    assert dfs_mount("--cache-dir=").exit_code == 0
    assert received(started[0])["cache_dir"] is None


def test_the_table_is_cheap_to_import():
    code = "import sys, dfs.mounts.fstab; print({'click', 'trio'} & {*sys.modules})"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


def test_the_parsed_arguments_have_the_type_of_each_option():
    def kind(option):
        if option.is_switch:
            return (
                bool | None if option.passes_negative and option.key not in ON_BY_DEFAULT else bool
            )
        value = int if option.bounds else str
        if option.multiple:
            return list[value]
        return value | None if option.default is None else value

    declared = get_type_hints(MountArguments)
    assert {key: declared.get(key) for key in BY_KEY} == {o.key: kind(o) for o in MOUNT_OPTIONS}

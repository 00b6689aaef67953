"""Divides the mount options of a block volume between its image mount and its target."""

from collections.abc import Iterable

from dfs.block.building import TargetOptions
from dfs.errors import InvalidArgument

_IDS = "the kernel's file system checks and stores the IDs itself"
_ALWAYS = "the kernel's file system always has them"
REFUSED = {
    "--folder": "mount the whole volume, and bind the directory with `mount --bind`",
    "--durable-close": "dfs does not see when a file is closed",
    "--after-conflict=reopen": "a file system cannot continue after lost writes",
    "--no-xattrs": _ALWAYS,
    "--no-acls": _ALWAYS,
    **dict.fromkeys(("--root-squash", "--anon", "--map-uid", "--map-gid", "--gid"), _IDS),
}
# Every block volume behaves as these ask. As with any surviving mount, the transport is fixed.
# The opt-outs have no effect, because the kernel's file system discards its writes after an error.
IMPLIED = {
    *("--soft", "--no-survive"),
    *("--exclusive", "--hard", "--survive", "--hide-snapshots", "--image", "--transport"),
    *("--writeback-cache", "--trust-page-cache", "--syncfs", "--xattrs", "--acls"),
    "--snapshots",  # ignored, so that `dfs.toml` can ask for it for all other volumes
    "--relatime",
}


def divide(arguments: Iterable[str], *, may_pin: bool = False) -> tuple[list[str], TargetOptions]:
    """Return the flags of the image mount and the options of the target.

    `arguments` are flags of `python -m fuse` in the form `--NAME[=VALUE]`. The image must not
    change under a read-only target. Without `--at`, the image mount therefore pins the current
    state, or is exclusive unless it `may_pin`, because a pin does not survive its process.
    Raises `InvalidArgument`.
    """
    image = ["--image", "--hide-snapshots"]
    target = {}
    for argument in arguments:
        flag = argument.partition("=")[0]
        key = flag.removeprefix("--").replace("-", "_")
        if reason := REFUSED.get(flag) or REFUSED.get(argument):
            what = "VOLUME:/PATH" if flag == "--folder" else f"the option {argument[2:]}"
            raise InvalidArgument(f"{what} does not work with a block volume: {reason}")
        key = "noatime" if key == "no_relatime" else key
        if key in TargetOptions._fields:
            target[key] = True
            if key == "device":
                image.append(argument)
        elif flag not in IMPLIED:
            image.append(argument)
    if any(argument.startswith("--at=") for argument in image):
        return [*image, "--transport=kernel"], TargetOptions(**target)._replace(read_only=True)
    if may_pin and "read_only" in target:
        return [*image, "--transport=kernel", "--read-only", "--no-survive"], TargetOptions(
            **target
        )
    return [*image, "--exclusive", "--survive"], TargetOptions(**target)

"""The operand `VOLUME:/PATH` of the file commands."""

import os
from typing import TYPE_CHECKING, NamedTuple

import click

from dfs.base.formatting import printable

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem


class VolumeLocation(NamedTuple):
    """A path in a volume."""

    volume: str
    path: bytes  # absolute, perhaps with `..`, without a slash at its end (the root is b"/")
    directory: bool  # the operand ended in a slash or in `/.`, so it must be a directory
    dot: bool = False  # its last part was `.`, which `path` omits

    def __str__(self) -> str:
        """The text with control characters escaped, for messages."""
        return printable(self.text)

    @property
    def text(self) -> str:
        """The unescaped `VOLUME:/PATH`, for JSON."""
        return f"{self.volume}:{os.fsdecode(self.path)}"

    @property
    def spelling(self) -> bytes:
        """The path with its ending, to which `dfs.client.transfer.operands` gives a meaning."""
        if not self.directory:
            return self.path
        return (self / (b"." if self.dot else b"")).path

    @property
    def lookup_path(self) -> bytes:
        """The path for functions that ignore a trailing slash, which therefore becomes `/.`."""
        return (self / b".").path if self.directory else self.path

    def __truediv__(self, name: bytes) -> VolumeLocation:
        """The entry `name` of this directory."""
        return VolumeLocation(self.volume, self.path.rstrip(b"/") + b"/" + name, directory=False)

    @property
    def name(self) -> bytes:
        """The last part of the path; b"" for the root."""
        return self.path.rpartition(b"/")[2]


class VolumeLocationType(click.ParamType):  # type: ignore[type-arg]  # no generic in click 8.1
    """The click type for `VOLUME:/PATH`.  The first slash is optional; `VOLUME:` is the root."""

    name = "VOLUME:/PATH"

    def __init__(self, hint: str = "") -> None:
        """`hint` ends the error message for a local path."""
        self._hint = hint

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> VolumeLocation:
        """A `VolumeLocation`; a usage error if there is no volume."""
        if isinstance(value, VolumeLocation):
            return value
        volume, colon, path = str(value).partition(":")
        if not colon or not volume or "/" in volume:
            self.fail(
                f"{value!r} is not a path in a volume, such as photos:/summer{self._hint}",
                param,
                ctx,
            )
        parts = [part for part in os.fsencode(path).split(b"/") if part and part != b"."]
        dot = path.rstrip("/").rpartition("/")[2] == "."
        directory = dot or not parts or path.endswith("/")
        return VolumeLocation(volume, b"/" + b"/".join(parts), directory, dot)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        """Complete volume names and paths."""
        from dfs.cli.common.completion import locations

        return locations(ctx, param, incomplete)


LOCATION = VolumeLocationType()


class SourcesCommand(click.Command):
    """A command with the arguments `sources` and `target`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Report that a lone operand lacks its target. click takes that operand for the target."""
        try:
            return super().parse_args(ctx, [*args])
        except click.MissingParameter as e:
            given, _, _ = self.make_parser(ctx).parse_args(args)
            if isinstance(given.get("target"), str):
                e.param = next(param for param in self.params if param.name == "target")
            raise


def is_location(text: str) -> bool:
    """Whether an operand names a path in a volume, as opposed to a local path."""
    volume, colon, _ = text.partition(":")
    return bool(colon and volume) and "/" not in volume

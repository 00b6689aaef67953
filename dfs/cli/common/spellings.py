"""Other spellings of commands and options, and advice for commands that do not exist."""

import copy

import click

SYNONYMS = (("delete", "remove", "rm", "drop"), ("list", "ls"))
# (group, a likely guess): the command that does the job. The top-level group is named `cli`.
GUESSES = {
    ("cli", "status"): "cluster status",
    ("cli", "init"): "cluster init",
    ("cli", "unmount"): "umount",
    ("cli", "list"): "ls",
    ("cli", "delete"): "rm",
    ("cli", "remove"): "rm",
    ("cli", "rollback"): "snapshot rollback",
    ("cluster", "start"): "cluster up",
    ("cluster", "stop"): "cluster down",
    ("node", "add"): "cluster node add",
    ("node", "remove"): "cluster node remove",
    ("node", "status"): "cluster status",
    ("snapshot", "restore"): "snapshot rollback",
    ("volume", "add"): "volume create",
    ("user", "create"): "user add",
}


def _synonyms(word: str) -> tuple[str, ...]:
    """Return the word, followed by all words with its meaning."""
    return word, *next((words for words in SYNONYMS if word in words), ())


class CommandGroup(click.Group):
    """A group that accepts `SYNONYMS`, and answers an unknown command with a suggestion."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the command with this name or with a synonym of it."""
        return next(filter(None, map(self.commands.get, _synonyms(cmd_name))), None)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """See `click.Group`."""
        word = args[0]
        if not (ctx.resilient_parsing or word.startswith("-") or self.get_command(ctx, word)):
            ctx.fail(f"No such command {word!r}.{self._advice(ctx, word)}")
        return super().resolve_command(ctx, args)

    def _advice(self, ctx: click.Context, word: str) -> str:
        from difflib import get_close_matches

        if word == "help":
            return f" Did you mean `{ctx.command_path} --help`?"
        for synonym in _synonyms(word):
            if command := GUESSES.get((self.name or "", synonym)):
                return f" Did you mean `dfs {command}`?"
        similar = get_close_matches(word, self.list_commands(ctx))
        return f" Did you mean {' or '.join(map(repr, similar))}?" if similar else ""


class AliasedOption(click.Option):
    """An option with several spellings, of which the help shows only the first."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """See `click.Option`."""
        shown = copy.copy(self)
        shown.opts = self.opts[:1]
        return click.Option.get_help_record(shown, ctx)

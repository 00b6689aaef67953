"""The tables of docs/reference/volume-settings.md."""

from dfs.volume.parameters import PARAMETERS


def table(head, rows):
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def sections():
    rows = PARAMETERS.values()
    yield "## Settings"
    yield table(
        ("Setting", "Meaning", "Default", "Can be changed"),
        [(f"`{r.key}`", r.help, r.default, "yes" if r.mutable else "no") for r in rows],
    )
    yield "## Names in each interface"
    yield table(
        ("Python", "Command line", "StorageClass", "Docker"),
        [[n and f"`{n}`" for n in (r.key, r.flag, r.storage_class, r.docker)] for r in rows],
    )

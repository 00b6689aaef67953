"""Text tables with aligned columns."""

from collections.abc import Container, Sequence

import click

Rows = Sequence[Sequence[str]]


def table_lines(rows: Rows, right: Container[int] = (), gap: str = "  ") -> list[str]:
    """Align the columns; those with an index in `right` are aligned to the right.

    Cells may have colours. Nothing is truncated, so a narrow terminal wraps the lines.
    """
    columns = []
    for index, cells in enumerate(zip(*rows, strict=True)):
        lengths = {cell: len(click.unstyle(cell)) for cell in cells}
        width = max(lengths.values())
        pad = str.rjust if index in right else str.ljust
        columns.append([pad(cell, width + len(cell) - lengths[cell]) for cell in cells])
    return [gap.join(row).rstrip() for row in zip(*columns, strict=True)]


def print_table(rows: Rows, right: Container[int] = ()) -> None:
    """Print `table_lines`."""
    click.echo("\n".join(table_lines(rows, right)))

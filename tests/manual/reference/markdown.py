"""Markdown for the generated pages."""


def table(head, rows):
    """A table; `head` and each row are sequences of cells."""
    lines = ["| " + " | ".join(c.replace("|", r"\|") for c in row) + " |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def fenced(text, language="text"):
    return f"```{language}\n{text.strip()}\n```"

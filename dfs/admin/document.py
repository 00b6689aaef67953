"""Reads hand-written YAML or JSON files without guessing the types of values.

YAML reads `no` as false and `010` as eight. Here every scalar stays text, and the caller converts
the fields that it knows to be numbers.
"""

import json
from collections.abc import Hashable, Iterable
from pathlib import Path
from typing import Any

import yaml

from dfs.errors import ConfigError
from dfs.system import inputs
from dfs.system.usertext import read_text

MAX_VALUES = 250_000  # of a YAML file, in which a few nested aliases can stand for billions
_NULL, _MERGE = "tag:yaml.org,2002:null", "tag:yaml.org,2002:merge"


def read_document(path: Path) -> object:
    """Return dicts, lists, strings, None and JSON booleans. Raises `ConfigError`."""
    try:
        text = read_text(path, inputs.LAYOUT)
    except OSError as e:
        raise ConfigError(f"cannot read {path}: {e.strerror}") from e
    try:
        if path.suffix.lower() == ".json":
            return json.loads(
                text, object_pairs_hook=_once, parse_int=str, parse_float=str, parse_constant=str
            )
        return yaml.load(text, _TextLoader)  # noqa: S506 - a safe loader
    except yaml.MarkedYAMLError as e:
        line = e.problem_mark.line + 1 if e.problem_mark else 1
        raise ConfigError(f"{path} is not valid YAML: line {line}: {e.problem or e.context}") from e
    except yaml.YAMLError as e:
        raise ConfigError(f"{path} is not valid YAML: {e}") from e
    except RecursionError:
        raise inputs.too_deep(path) from None
    except ValueError as e:
        raise ConfigError(f"{path} is not valid JSON: {e}") from e


def _once(pairs: list[tuple[str, object]]) -> dict[str, object]:
    twice = _repeated(key for key, _ in pairs)
    if twice is not None:
        raise ValueError(f"the key {twice!r} occurs twice in one object")
    return dict(pairs)


def _repeated(keys: Iterable[Hashable]) -> Hashable | None:
    seen: set[Hashable] = set()
    return next((key for key in keys if key in seen or seen.add(key)), None)  # type: ignore[func-returns-value]  # add() is None


class _TextLoader(yaml.SafeLoader):
    """A YAML loader that resolves only `null` and merge keys, and rejects duplicate keys."""

    yaml_implicit_resolvers = {  # noqa: RUF012 - PyYAML's own way
        first: [(tag, pattern) for tag, pattern in resolvers if tag in {_NULL, _MERGE}]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._values = 0
        self._sizes: dict[yaml.Node, int] = {}  # the values in each complete node

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """See `yaml.composer.Composer`. An alias counts as all the values that it repeats."""
        before = self._values
        node = super().compose_node(parent, index)
        self._values += self._sizes.get(node, 1)
        self._sizes[node] = self._values - before
        if self._values > MAX_VALUES:
            raise yaml.YAMLError(
                f"it expands to more than {MAX_VALUES:,} values: check that it is the right file"
            )
        return node

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """See `yaml.composer.Composer`; here merged keys are not among the mapping's own yet."""
        node = super().compose_mapping_node(anchor)
        keys = [key for key, _ in node.value if isinstance(key, yaml.ScalarNode)]
        twice = _repeated(key.value for key in keys)
        if twice is not None:
            mark = next(k.start_mark for k in reversed(keys) if k.value == twice)
            raise yaml.MarkedYAMLError(problem=f"the key {twice!r} occurs twice", problem_mark=mark)
        return node

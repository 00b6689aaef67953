"""Verifies, node by node, that a tree is the canonical one of its content."""

from dfs.volume.trees.node import TARGET, TreeNode, cutter


class ShapeCheck:
    """Is shown all nodes, depth first and parents first. `defect` describes the first fault."""

    def __init__(self, salt: bytes, target: int = TARGET) -> None:
        self.defect = ""
        self._salt = salt
        self._target = target
        self._last: dict[int, bytes] = {}  # the greatest key so far, by level
        # A stack with the level and last key of each coming node, and whether it ends its level.
        self._expected: list[tuple[int, bytes, bool]] = []

    def visit(self, name: bytes, node: TreeNode) -> None:
        """Check the next node."""
        self.defect = self.defect or self._defect(name.hex(), node)

    def _defect(self, name: str, node: TreeNode) -> str:
        keys = node.keys
        if not self._expected:
            if node.level and len(keys) == 1:
                return f"root {name} has a single child: the tree is taller than need be"
            self._expected.append((node.level, keys[-1], True))
        level, last, rightmost = self._expected.pop()
        if (node.level, keys[-1]) != (level, last):
            return f"tree node {name} is not what its parent says"
        cut = cutter(self._salt, level, self._target)
        previous = self._last.get(level)
        for key, value in zip(keys, node.values, strict=True):
            if previous is not None and key <= previous:
                return f"keys of tree node {name} do not ascend at {key!r}"
            previous = key
            ends = key == last
            if cut(key, len(value)) != ends and not (ends and rightmost):
                return f"tree node {name} is cut wrongly at {key!r}"
        self._last[level] = last
        if level:
            self._expected += [(level - 1, k, rightmost and k == last) for k in reversed(keys)]
        return ""

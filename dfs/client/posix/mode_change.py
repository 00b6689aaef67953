"""The modes of chmod(1), such as `640` and `u+x,go-w`, with the meaning that GNU gives them."""

import re
from collections.abc import Iterator
from stat import S_IRWXG, S_IRWXO, S_IRWXU, S_ISGID, S_ISUID, S_ISVTX
from typing import NamedTuple

from dfs.errors import InvalidArgument

_ALL = 0o7777
_SET_ID = S_ISUID | S_ISGID
_EXECUTE = 0o111
_CLASSES = {"u": S_ISUID | S_IRWXU, "g": S_ISGID | S_IRWXG, "o": S_ISVTX | S_IRWXO, "a": _ALL}
_PERMISSIONS = {"r": 0o444, "w": 0o222, "x": _EXECUTE, "s": _SET_ID, "t": S_ISVTX}
_SHIFTS = {"u": 6, "g": 3, "o": 0}
_SHORT_OCTAL = 4  # digits; a longer number also clears the set-ID bits of a directory

_OCTAL = r"0*[0-7]{1,4}"
_SYMBOLIC = r"(?:[-+=](?:[ugo]|[rwxXst]*))"
_CLAUSE = re.compile(rf"(?P<classes>[ugoa]*){_SYMBOLIC}+|{_SYMBOLIC}*[-+=]{_OCTAL}")


class _ModeStep(NamedTuple):
    """One operator with its operand."""

    operator: str
    classes: int  # the bits that it may change; 0 if no class is named, so that the umask applies
    bits: int
    named: int  # A directory keeps the set-ID bits that are not among these.
    letters: str = ""

    def apply(self, mode: int, umask: int, *, is_dir: bool) -> int:
        bits = self.bits
        if self.letters in _SHIFTS:
            bits = (mode >> _SHIFTS[self.letters] & 0o7) * 0o111
        elif "X" in self.letters and (is_dir or mode & _EXECUTE):
            bits |= _EXECUTE
        kept = _SET_ID & ~self.named if is_dir else 0
        bits &= (self.classes or ~umask) & ~kept
        if self.operator == "+":
            return mode | bits
        if self.operator == "-":
            return mode & ~bits
        replaced = (self.classes or _ALL) & ~kept
        return mode & ~replaced | bits


class ModeChange:
    """A parsed mode, which computes a file's new permission bits from its old ones."""

    def __init__(self, text: str, umask: int) -> None:
        """Raises `InvalidArgument`."""
        self._steps = list(_parse(text))
        self._umask = umask

    def apply(self, mode: int, *, is_dir: bool) -> int:
        """Return the new permission bits."""
        for step in self._steps:
            mode = step.apply(mode, self._umask, is_dir=is_dir)
        return mode


def _parse(text: str) -> Iterator[_ModeStep]:
    if re.fullmatch(_OCTAL, text):
        bits = int(text, 8)
        yield _ModeStep("=", _ALL, bits, named=bits if len(text) <= _SHORT_OCTAL else _ALL)
        return
    for clause in text.split(","):
        match = _CLAUSE.fullmatch(clause)
        if match is None:
            raise InvalidArgument(f"{text!r} is not a mode such as 640, +x or u=rwX,go-w")
        classes = _union(_CLASSES, match["classes"] or "")
        for operator, operand in re.findall(r"([-+=])(\w*)", clause):
            if operand.isdigit():
                yield _ModeStep(operator, _ALL, int(operand, 8), named=_ALL)
            else:
                bits = _union(_PERMISSIONS, operand)
                yield _ModeStep(operator, classes, bits, named=bits, letters=operand)


def _union(table: dict[str, int], letters: str) -> int:
    bits = 0
    for letter in letters:
        bits |= table.get(letter, 0)
    return bits

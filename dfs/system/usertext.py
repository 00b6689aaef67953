"""Text that users supply in files and variables, as editors, shells and web forms leave it.

Notepad adds a byte-order mark, PowerShell writes UTF-16, both end lines with CRLF, an environment
file from Windows leaves a carriage return in every value, and a form joins or indents lines.  Every
reader of such input uses this module.  A code page is never guessed.
"""

import os
import re
from pathlib import Path

from dfs.errors import ConfigError
from dfs.system import inputs

PREFIX = "DFS_"  # of the environment variables that dfs reads
_MARKS = (
    (b"\xff\xfe\0\0", "utf-32"),
    (b"\0\0\xfe\xff", "utf-32"),
    (b"\xff\xfe", "utf-16"),
    (b"\xfe\xff", "utf-16"),
)
_INVISIBLE = r"[\s\ufeff\u200b]"  # white space, byte-order marks and zero-width spaces
# Without the look-behind, a run of spaces within the text would take quadratic time.
_MARGINS = re.compile(rf"\A{_INVISIBLE}+|(?<!{_INVISIBLE}){_INVISIBLE}+\Z")
_PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z ]+)-----([A-Za-z0-9+/=\s]*)-----END \1-----")
_PEM_LINE = 64


def decode(data: bytes, source: object) -> str:
    """The text of a file, without a byte-order mark and with LF as line end.

    Raises `ConfigError`, which names `source`.
    """
    encoding = _encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as e:
        line = data.count(b"\n", 0, e.start) + 1
        raise ConfigError(
            f"{source}, line {line}: {data[e.start : e.end]!r} is not valid {encoding.upper()}:"
            " save the file as UTF-8"
        ) from e
    return text.lstrip("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def _encoding(data: bytes) -> str:
    """The encoding that a byte-order mark, or the zero bytes of a first ASCII character, reveal."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    first = tuple(map(bool, data[:4]))
    if first[:2] == (True, False):
        return "utf-32-le" if first[2:] == (False, False) else "utf-16-le"
    if first[:1] == (False,):
        return "utf-16-be" if first[1:2] == (True,) else "utf-32-be"
    return "utf-8"


def read_text(path: Path, limit: inputs.InputLimit = inputs.CONFIGURATION) -> str:
    """`decode` of a file; raises `OSError` and `ConfigError`."""
    return decode(inputs.read_file(path, limit), path)


def trim(text: str) -> str:
    """A value without the invisible characters around it."""
    return _MARGINS.sub("", text)


def variable(name: str) -> str:
    """The trimmed value of an environment variable, "" if it is not set.

    A value that names an existing file exactly is left as it is.
    """
    value = os.environ.get(name, "")
    trimmed = trim(value)
    return value if trimmed == value or os.path.lexists(value) else trimmed


def switched_on(name: str) -> bool:
    """Whether an environment variable says yes; raises `ConfigError` if it is no yes or no."""
    value = variable(name)
    if value.lower() not in ("", "0", "false", "no", "off", "1", "true", "yes", "on"):
        raise ConfigError(f"{name} is {value!r}: set it to 1 or 0")
    return value.lower() in ("1", "true", "yes", "on")


def trim_environment() -> None:
    """Trim all variables of dfs, for this program and those that it starts."""
    for name in [name for name in os.environ if name.startswith(PREFIX)]:
        os.environ[name] = variable(name)


def read_pem(path: Path) -> bytes:
    """The complete PEM blocks of a file in their standard form, however their lines were broken.

    Raises `OSError` and `ConfigError`.
    """
    blocks = []
    for label, body in _PEM_BLOCK.findall(read_text(path, inputs.PEM_FILE)):
        digits = "".join(body.split())
        lines = (digits[at : at + _PEM_LINE] for at in range(0, len(digits), _PEM_LINE))
        blocks.append("\n".join((f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n")))
    return "".join(blocks).encode()


def with_cluster(credential: bytes, cluster_file: Path) -> bytes:
    """The content of a user's file, from that or from a bare credential for a cluster.

    Raises `OSError` and `ConfigError`.
    """
    cluster, pem = split_pem(credential, "the credential")
    if not cluster:
        cluster, _ = split_pem(inputs.read_file(cluster_file, inputs.CLUSTER_FILE), cluster_file)
    return cluster + b"\n" + pem


def split_pem(data: bytes, source: object) -> tuple[bytes, bytes]:
    """A file's trimmed text before its first PEM block, and the rest, both in UTF-8.

    A user's file has the cluster's addresses before the credential.  Raises `ConfigError`.
    """
    before, begin, rest = decode(data, source).partition("-----BEGIN")
    return trim(before).encode(), (begin + rest).encode()

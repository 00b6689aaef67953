"""Reads and normalizes the user's secret for an encrypted volume.

The secret is the content of the file that `DFS_KEY_FILE` names, or the output of the command in
`DFS_KEY_COMMAND`.  The command is split into words and run without a shell.
"""

import re
import select
import shlex
import subprocess
import time
import unicodedata
from pathlib import Path, PurePath
from typing import BinaryIO, cast

from dfs.errors import ConfigError
from dfs.system import inputs, usertext

FILE, COMMAND = "DFS_KEY_FILE", "DFS_KEY_COMMAND"
COMMAND_TIMEOUT = 60.0  # seconds; the command may prompt for a passphrase

_WORD = re.compile(r"""(?:\\.|'[^']*'|"(?:\\.|[^"\\])*"|[^\s'"\\])+""", re.DOTALL)
_PART = re.compile(r"""\\.|'[^']*'|"((?:\\.|[^"\\])*)\"""", re.DOTALL)  # quoted or escaped
_EXPANSION = re.compile(r"\$[\w{(]|`")
# `&`, `;` and `?` inside a word are left alone: they are parts of URLs.
_OPERATOR = re.compile(r"\||&&|;$|^(?:[&;~#]|\d?[<>])")
_SHELLS = frozenset(("sh", "ash", "bash", "dash", "ksh", "zsh", "fish", "su", "runuser"))


def read_secret(*, new: bool = False) -> bytes:
    """The user's secret as it was supplied; raises `ConfigError`.  Blocking.

    `new`: it is for a new volume.  A command that needs a shell is refused then, because its words
    would become the key.  Existing volumes may have such a key, so the command still opens those.
    """
    if command := usertext.variable(COMMAND):
        found = _run(command, new=new)
        source = f"the command in {COMMAND}"
    elif path := usertext.variable(FILE):
        found = read_file(Path(path))
        source = path
    else:
        raise ConfigError(
            f"this volume is encrypted: set {FILE} to its key file, or {COMMAND} to a command that"
            " prints the key"
        )
    if not (canonical(found) if new else found.strip()):
        raise ConfigError(f"{source}: the key is empty")
    return found


def read_file(path: Path) -> bytes:
    """The content of a key file; raises `ConfigError`."""
    try:
        return inputs.read_file(path, inputs.KEY)
    except OSError as e:
        raise ConfigError(f"the key {path} cannot be read: {e.strerror}") from e


def _run(command: str, *, new: bool) -> bytes:
    if new and (problem := command_problem()):
        raise ConfigError(problem)
    try:
        return _output_of(shlex.split(command))
    except subprocess.CalledProcessError as e:
        cause = f"it exited with status {e.returncode}"
    except subprocess.TimeoutExpired:
        cause = f"it did not finish in {COMMAND_TIMEOUT:g} s"
    except OSError as e:
        cause = f"{e.filename} cannot be run: {e.strerror}"
    except ValueError as e:
        cause = str(e)
    # The exceptions of `subprocess` are not chained: they show the arguments, which may be secret.
    raise ConfigError(with_hint(f"the command in {COMMAND} gave no key: {cause}"))


def _output_of(words: list[str]) -> bytes:
    """Like `subprocess.check_output`, but with the limit for a key."""
    deadline = time.monotonic() + COMMAND_TIMEOUT
    with subprocess.Popen(words, stdout=subprocess.PIPE, bufsize=0) as child:  # noqa: S603 - it is the user's
        pipe = cast("BinaryIO", child.stdout)
        poll = select.poll()
        poll.register(pipe, select.POLLIN)

        def read(size: int) -> bytes:
            left = deadline - time.monotonic()
            if left <= 0 or not poll.poll(left * 1000):
                raise subprocess.TimeoutExpired(words, COMMAND_TIMEOUT)
            return pipe.read(size)

        try:
            output = inputs.read_stream(read, f"the output of {COMMAND}", inputs.KEY)
            status = child.wait(deadline - time.monotonic())
        finally:
            child.kill()  # does nothing if it has exited
    if status:
        raise subprocess.CalledProcessError(status, words)
    return output


def with_hint(message: str) -> str:
    """An error message about the key, with the likely cause if that is the key command."""
    return f"{message}; {problem}" if (problem := command_problem()) else message


def command_problem() -> str:
    """Why the key command does not do what it seems to, or "".  It reveals no secret in it."""
    if not (syntax := shell_syntax(usertext.variable(COMMAND))):
        return ""
    return (
        f"{COMMAND} is run without a shell, so {syntax!r} in it is taken literally: write"
        " sh -c 'COMMAND' to use a shell, or put the text in single quotes if it is meant literally"
    )


def shell_syntax(command: str) -> str:
    """The first character of a command that only a shell would interpret, or "".

    Text that the command itself hands to a shell (`sh -c TEXT`, `ssh HOST TEXT`) does not count.
    """
    programs: set[str] = set()
    before = ""
    for word in _WORD.findall(command):
        if "ssh" in programs:
            break
        if not (programs & _SHELLS and re.fullmatch(r"-[a-z]*c", before)):
            unquoted = _PART.sub("-", word)
            expanded = _PART.sub(lambda part: re.sub(r"\\.", "-", part[1] or "-"), word)
            if found := _EXPANSION.search(expanded) or _OPERATOR.search(unquoted):
                return found[0].lstrip("0123456789")[0]
        programs.add(PurePath(word).name)
        before = word
    return ""


def canonical(secret: bytes) -> bytes:
    """The bytes of a secret that count, so that saving its file in another way does not change it.

    Text counts as trimmed UTF-8 with LF line ends and composed accents.  Other data only loses the
    ASCII white space around it.
    """
    try:
        text = usertext.trim(usertext.decode(secret, "the key"))
    except ConfigError:
        return secret.strip()
    controls = any(unicodedata.category(c) == "Cc" and c not in "\t\n" for c in text)
    # Random bytes with an early zero look like UTF-16 without a byte-order mark.
    if controls or (0 in secret[:2] and not text.isascii()):
        return secret.strip()
    return unicodedata.normalize("NFC", text).encode()


def spellings(secret: bytes) -> list[bytes]:
    """The forms in which a secret may have been used to wrap a key, the most likely first.

    Release 0.2 only stripped ASCII white space, and its library took the bytes as they were.
    """
    return [*dict.fromkeys((canonical(secret), secret.strip(), secret))]

"""COMPAT(0.1): the check of a request for a session, which its declaration now does."""

from dfs.errors import InvalidArgument

_NONCE_SIZE = 16
_MAX_NAME = 256  # characters


def check_open(mode: object, nonce: object, name: object) -> None:
    """Check the arguments of `vol.open`; raises `InvalidArgument`."""
    if mode not in ("rw", "ro", "rwx"):
        raise InvalidArgument(f'a session is opened "rw", "ro" or "rwx", not {mode!r:.20}')
    if type(nonce) is not bytes or len(nonce) != _NONCE_SIZE:
        raise InvalidArgument(f"a nonce has {_NONCE_SIZE} bytes")
    if type(name) is not str or len(name) > _MAX_NAME:
        raise InvalidArgument(f"a session's name has up to {_MAX_NAME} characters")

"""Tells whether a method that a program has supplied knows an argument of a later release."""


def has_parameter(method: object, name: str) -> bool:
    """Whether a function or method declares this parameter. `**options` does not count.

    Unlike `inspect.signature`, this is cheap enough for every call.
    """
    code = getattr(method, "__code__", None)
    if code is None:
        return False
    return name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]

"""A volume's redundancy class (`dfs.base.ids`) as users write and read it."""

from collections.abc import Mapping
from typing import TypedDict

from dfs.base.ids import Redundancy, Scheme, replicas_in, scheme_in
from dfs.errors import InvalidArgument


def parse_scheme(text: str) -> Scheme:
    """Parse a scheme such as "4+2". Raises `InvalidArgument`."""
    try:
        return Scheme.parse(text)
    except ValueError as e:
        raise InvalidArgument(str(e)) from None


def stored_params(params: Mapping[str, object]) -> dict[str, object]:
    """Turn the volume parameter `erasure` into the class in `copies`. Raises `InvalidArgument`."""
    new_params = dict(params)
    if (scheme := new_params.pop("erasure", None)) is not None:
        if new_params.get("copies"):
            raise InvalidArgument("copies and erasure cannot be used together: omit one of them")
        new_params["copies"] = parse_scheme(str(scheme)).redundancy()
    return new_params


class RedundancyFields(TypedDict):
    """A redundancy class in JSON output."""

    copies: int
    erasure: str | None


def as_fields(redundancy: Redundancy) -> RedundancyFields:
    """The JSON fields of a class. With a scheme, `copies` is the factor of the small chunks."""
    scheme = scheme_in(redundancy)
    return {"copies": replicas_in(redundancy), "erasure": str(scheme) if scheme else None}


def as_option(redundancy: Redundancy) -> str:
    """The option of `dfs volume set` that selects a class other than 0."""
    scheme = scheme_in(redundancy)
    return f"--erasure {scheme}" if scheme else f"--copies {redundancy}"

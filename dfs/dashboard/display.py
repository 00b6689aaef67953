"""The template environment, and the filters that format values for pages."""

import re
import shlex
import stat
from datetime import UTC, datetime, timedelta

import jinja2
from markupsafe import Markup

from dfs.base.formatting import count, human_size, printable
from dfs.client.history.restore_points import reference
from dfs.client.session.naming import summarize_sessions
from dfs.dashboard.urls import encode_path, volume_url

UNKNOWN = "\N{EN DASH}"


def duration(seconds: float) -> str:
    """A rounded duration, such as `40 s` or `3 days`."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"


def rate(value: float) -> str:
    """Events per second."""
    return f"{value:.1f}/s" if 0 < value < 10 else f"{value:,.0f}/s"


def byte_rate(value: float) -> str:
    """Bytes per second."""
    return f"{human_size(value)}/s"


def latency(seconds: float) -> str:
    """A latency. Zero means that nothing was measured."""
    if not seconds:
        return "idle"
    return f"{seconds * 1000:.3g} ms" if seconds < 0.999 else f"{seconds:.1f} s"


def _moment(unix_time: float) -> Markup:
    """A `time` element in UTC, which the script converts to the browser's time zone."""
    try:
        when = datetime.fromtimestamp(0, UTC) + timedelta(seconds=int(unix_time))
    except OverflowError:  # programs can set any mtime
        return Markup("@{}").format(int(unix_time))
    text = f"{when:%Y-%m-%d %H:%M:%S} UTC"
    return Markup('<time datetime="{}">{}</time>').format(when.isoformat(), text)


def _prose(text: str) -> Markup:
    """A message, with its `commands` marked as code."""
    parts = re.split("`([^`]+)`", printable(text))
    code = Markup("<code>{}</code>")
    return Markup().join(code.format(part) if i % 2 else part for i, part in enumerate(parts))


def _showable(value: object) -> object:
    """Make invalid UTF-8 and control characters visible in every value that a template prints."""
    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    return printable(value) if type(value) is str else value


TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("dfs.dashboard"),
    autoescape=True,
    finalize=_showable,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
TEMPLATES.globals.update(volume_url=volume_url, UNKNOWN=UNKNOWN)
TEMPLATES.filters.update(
    byte_rate=byte_rate,
    command=shlex.join,
    counted=lambda number, noun: f"{number:,} {count(number, noun).partition(' ')[2]}",
    duration=duration,
    encode_path=encode_path,
    filemode=stat.filemode,
    moment=_moment,
    number=lambda value: UNKNOWN if value is None else f"{value:,}",
    prose=_prose,
    rate=rate,
    reference=reference,
    sentence=lambda text: text[:1].upper() + text[1:].removesuffix(".") + ".",
    sessions=summarize_sessions,
    size=lambda value: UNKNOWN if value is None else human_size(value),
)

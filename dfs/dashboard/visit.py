"""What a page handler works with: the request, its user, the cluster, and the templates."""

import hashlib
import logging
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import parse_qsl

from starlette.requests import Request
from starlette.responses import HTMLResponse

from dfs.base.formatting import printable
from dfs.client.caches.cache_budget import OpenVolumeBudget
from dfs.client.connect import Cluster
from dfs.dashboard.display import TEMPLATES
from dfs.dashboard.feed import STALE, ReportFeed
from dfs.dashboard.logins import DashboardLogins, DashboardUser, LoginRequired
from dfs.dashboard.settings import DashboardSettings
from dfs.dashboard.urls import with_query
from dfs.errors import InvalidArgument

audit = logging.getLogger("dfs.dashboard.audit")
audit.setLevel(logging.INFO)  # at every level of DFS_LOG

PAGE_SIZE = 50  # rows


class TablePage[RowT](NamedTuple):
    """One page of a long table."""

    rows: Sequence[RowT]
    number: int  # from 1
    pages: int
    total: int  # rows on all pages


@dataclass(frozen=True, slots=True)
class PageVisit:
    """One HTTP request to the dashboard."""

    request: Request
    cluster: Cluster
    settings: DashboardSettings
    feed: ReportFeed
    logins: DashboardLogins
    budget: OpenVolumeBudget = field(default_factory=OpenVolumeBudget)

    @property
    def cookie_name(self) -> str:
        """The name of the login cookie. Dashboards on one host share a browser's cookies."""
        own = self.settings.url + self.feed.report.status["cluster_id"]
        prefix = "__Host-" if self.settings.secure else ""
        return f"{prefix}dfs-{hashlib.sha256(own.encode()).hexdigest()[:8]}"

    def user(self) -> DashboardUser:
        """The user, with the rights of this moment. Raises `LoginRequired`."""
        return self.logins.user(self.request.cookies.get(self.cookie_name, ""))

    def text(self, name: str) -> str:
        """A query parameter, or ""."""
        return self.request.query_params.get(name, "")

    def number(self, name: str) -> int:
        """A numeric query parameter, or 0. Raises `InvalidArgument`."""
        if not re.fullmatch("[0-9]{0,19}", self.text(name)):
            raise InvalidArgument(f"the parameter `{name}` must be a whole number")
        return int(self.text(name) or 0)

    def choice(self, name: str, choices: Collection[str]) -> str:
        """A query parameter that defaults to the first choice. Raises `InvalidArgument`."""
        chosen = self.text(name) or next(iter(choices))
        if chosen not in choices:
            raise InvalidArgument(f"the parameter `{name}` must be one of {', '.join(choices)}")
        return chosen

    def paginate[RowT](self, rows: Sequence[RowT]) -> TablePage[RowT]:
        """The requested page of `rows`, or the last one if the table has become shorter."""
        pages = max(1, -(-len(rows) // PAGE_SIZE))
        number = min(self.number("page") or 1, pages)
        shown = rows[(number - 1) * PAGE_SIZE : number * PAGE_SIZE]
        return TablePage(shown, number, pages, len(rows))

    def link(self, **changes: object) -> str:
        """The address of this page with other query parameters."""
        return with_query(self.request.url.path, {**self.request.query_params, **changes})

    async def form(self) -> dict[str, str]:
        """The fields of a posted form. The listener has limited its size."""
        body = await self.request.body()
        return dict(parse_qsl(body.decode(errors="replace")))

    def record(self, user: DashboardUser, template: str, *values: str) -> None:
        """Log an action. Each has its own template, because the log is limited by template."""
        source = self.request.client.host if self.request.client else "?"
        audit.info(f"%s from %s {template}", user.name, source, *map(printable, values))

    def render(self, template: str, http_status: int = 200, **values: object) -> HTMLResponse:
        """Render a page. Only an operator's page gets the cluster's report."""
        try:
            user = self.user()
        except LoginRequired:
            user = None
        page = TEMPLATES.get_template(f"{template}.html").render(
            visit=self,
            user=user,
            report=self.feed.report if user and user.is_operator else None,
            available=self.feed.report.status["available"],
            age=self.feed.age,
            stale_after=STALE,
            now=self.cluster.clock.time_ns() / 1e9,
            **values,
        )
        return HTMLResponse(page, http_status)

"""The table of routes, and the checks that every request passes before its handler runs."""

import contextlib
import errno
import hmac
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum, auto
from typing import NamedTuple

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import compile_path
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dfs.client.caches.cache_budget import OpenVolumeBudget
from dfs.client.connect import Cluster
from dfs.dashboard import cluster_pages, file_pages, login_pages, prometheus, volume_pages
from dfs.dashboard.feed import ReportFeed
from dfs.dashboard.logins import DashboardLogins, LoginRequired
from dfs.dashboard.settings import DashboardSettings
from dfs.dashboard.visit import PageVisit
from dfs.errors import Busy, DfsError, Forbidden, NotFound

MAX_REQUESTS = 16  # of one user at a time; each may have a volume open
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none';"
    " frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_STATUS = {
    errno.EINVAL: 400,
    errno.ENAMETOOLONG: 400,
    errno.EACCES: 403,
    errno.ENOENT: 404,
    errno.ENOTDIR: 404,
    errno.ELOOP: 404,
    errno.EEXIST: 409,
    errno.EBUSY: 409,
    errno.EROFS: 409,
    errno.EDQUOT: 507,
    errno.ENOSPC: 507,
}


class RouteAccess(Enum):
    """What a request must present."""

    PUBLIC = auto()  # nothing; the response says nothing about the cluster
    USER = auto()  # a login; the handler checks the grant for a volume
    OPERATOR = auto()  # a login with operator access
    TOKEN = auto()  # the bearer token


class DashboardRoute(NamedTuple):
    """A row of `ROUTES`. Only POST handlers change anything."""

    method: str
    path: str
    access: RouteAccess
    handler: Callable[[PageVisit], Awaitable[ASGIApp]]


_PUBLIC, _USER, _OPERATOR, _TOKEN = RouteAccess
ROUTES = (
    DashboardRoute("GET", "/static/{name}", _PUBLIC, login_pages.asset),
    DashboardRoute("GET", "/login", _PUBLIC, login_pages.form),
    DashboardRoute("POST", "/login", _PUBLIC, login_pages.log_in),
    DashboardRoute("POST", "/logout", _USER, login_pages.log_out),
    DashboardRoute("GET", "/", _USER, cluster_pages.overview),
    DashboardRoute("GET", "/nodes", _OPERATOR, cluster_pages.nodes),
    DashboardRoute("GET", "/events", _OPERATOR, cluster_pages.events),
    DashboardRoute("POST", "/checks/{code}/mute", _OPERATOR, cluster_pages.mute),
    DashboardRoute("POST", "/checks/{code}/unmute", _OPERATOR, cluster_pages.unmute),
    DashboardRoute("GET", "/volumes", _USER, volume_pages.table),
    DashboardRoute("GET", "/volumes/{volume}", _USER, volume_pages.summary),
    DashboardRoute("GET", "/volumes/{volume}/files", _USER, file_pages.directory),
    DashboardRoute("GET", "/volumes/{volume}/download", _USER, file_pages.download),
    DashboardRoute("GET", "/volumes/{volume}/snapshots", _USER, file_pages.snapshots),
    DashboardRoute("GET", "/volumes/{volume}/versions", _USER, file_pages.versions),
    DashboardRoute("GET", "/volumes/{volume}/restore", _USER, file_pages.confirm_restore),
    DashboardRoute("POST", "/volumes/{volume}/restore", _USER, file_pages.restore),
    DashboardRoute("GET", "/metrics", _TOKEN, prometheus.metrics),
    DashboardRoute("GET", "/sd", _TOKEN, prometheus.targets),
)
_PATTERNS = [(compile_path(route.path)[0], route) for route in ROUTES]


class DashboardApp:
    """The ASGI application."""

    def __init__(
        self,
        cluster: Cluster,
        settings: DashboardSettings,
        feed: ReportFeed,
        logins: DashboardLogins,
    ) -> None:
        self._settings = settings
        self.budget = OpenVolumeBudget()  # of the downloads; the owner runs it
        self._shared = cluster, settings, feed, logins, self.budget
        self._running: Counter[str] = Counter()  # requests by user name

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one HTTP request."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        route, scope["path_params"] = _find_route(scope["method"], scope["path"])
        visit = PageVisit(Request(scope, receive), *self._shared)
        try:
            if refusal := self._refusal(visit.request, route):
                await refusal(scope, receive, send_with_headers)
                return
            with self._admitted(visit, route.access):
                response = await route.handler(visit)
                await response(scope, receive, send_with_headers)
        except DfsError as e:
            await _error_page(visit, e)(scope, receive, send_with_headers)

    def _refusal(self, request: Request, route: DashboardRoute) -> Response | None:
        """The response to a request that another site has caused, or that lacks the token."""
        settings = self._settings
        headers = request.headers
        if route.access is _TOKEN:  # any host name will do: Prometheus scrapes pods by address
            scheme, _, token = headers.get("authorization", "").partition(" ")
            expected = settings.current_token()
            equal = hmac.compare_digest(token.encode(), expected.encode())
            if expected and equal and scheme.lower() == "bearer":
                return None
            text = "Send the bearer token of `dfs dashboard --metrics-token-file`.\n"
            return PlainTextResponse(text, 401, {"WWW-Authenticate": "Bearer"})
        host = headers.get("host", "")
        if not settings.accepts_host(host):
            text = "The dashboard does not answer to this host name: set it with --url.\n"
            return PlainTextResponse(text, 421)
        origins = settings.url, f"{'https' if settings.secure else 'http'}://{host}"
        if route.method == "POST" and headers.get("origin") not in origins:
            return PlainTextResponse("Changes must come from the dashboard's own pages.\n", 403)
        return None

    @contextlib.contextmanager
    def _admitted(self, visit: PageVisit, access: RouteAccess) -> Iterator[None]:
        """Check the login, and count the request against its user's limit."""
        if access in (_PUBLIC, _TOKEN):
            yield
            return
        user = visit.user()
        if access is _OPERATOR and not user.is_operator:
            raise Forbidden("this page requires operator access: ask an operator of this cluster")
        if "volume" in visit.request.path_params and self._running[user.name] >= MAX_REQUESTS:
            raise Busy(f"you have {MAX_REQUESTS} downloads or pages in progress: wait for one")
        self._running[user.name] += 1
        try:
            yield
        finally:
            self._running[user.name] -= 1


def _find_route(method: str, path: str) -> tuple[DashboardRoute, dict[str, str]]:
    for pattern, route in _PATTERNS:
        if route.method == method and (found := pattern.fullmatch(path)):
            return route, found.groupdict()
    return DashboardRoute(method, path, _USER, _no_such_page), {}


async def _no_such_page(_visit: PageVisit) -> Response:
    raise NotFound("the dashboard has no page at this address")


def _error_page(visit: PageVisit, error: DfsError) -> Response:
    if isinstance(error, LoginRequired):
        return visit.render("login", 401, message=str(error))
    status = _STATUS.get(error.errno, 503)
    return visit.render("error", status, status=status, message=str(error))

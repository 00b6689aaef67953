"""Logging in and out, and the static files, which the login page needs too."""

from importlib.resources import files

from starlette.responses import RedirectResponse, Response

from dfs.dashboard.logins import LIFETIME
from dfs.dashboard.visit import PageVisit
from dfs.errors import NotFound

_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_ASSETS = {file.name: file.read_bytes() for file in (files("dfs.dashboard") / "static").iterdir()}


async def asset(visit: PageVisit) -> Response:
    """The style sheet, the script or the icon."""
    name = visit.request.path_params["name"]
    if name not in _ASSETS:
        raise NotFound("the dashboard has no such file")
    return Response(_ASSETS[name], media_type=_TYPES.get(name.rpartition(".")[2]))


async def form(visit: PageVisit) -> Response:
    """The login form. The script submits it if the address has a token."""
    return visit.render("login", message="")


async def log_in(visit: PageVisit) -> Response:
    """Exchange a link or its token for a cookie."""
    link = (await visit.form()).get("token", "")
    cookie = await visit.logins.log_in(link.rpartition("#")[2])
    visit.record(visit.logins.user(cookie), "logged in")
    return _replace_cookie(visit, "/", cookie, LIFETIME)


async def log_out(visit: PageVisit) -> Response:
    """End the login."""
    visit.record(visit.user(), "logged out")
    return _replace_cookie(visit, "/login", "", 0)


def _replace_cookie(visit: PageVisit, next_page: str, cookie: str, seconds: int) -> Response:
    name = visit.cookie_name
    secure = visit.settings.secure
    visit.logins.log_out(visit.request.cookies.get(name, ""))
    response = RedirectResponse(next_page, 303)
    response.set_cookie(name, cookie, seconds, secure=secure, httponly=True, samesite="strict")
    return response

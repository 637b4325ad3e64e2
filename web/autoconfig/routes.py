"""The paths at which mail clients look for their settings."""

from aiohttp import web

from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH
from mailraft.web.autoconfig import apple, outlook, thunderbird
from mailraft.web.autoconfig.syntax import parse_address
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError
from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.endpoints import MailEndpoints, MailProtocol
from mailraft.wire.addresses import MailAddress, ascii_domain, is_valid_domain

ROUTES = WebRoutes()
# Exchange ignores the letter case of paths, so its clients use all of these spellings.
AUTODISCOVER_PATHS = (
    "/autodiscover/autodiscover.xml",
    "/Autodiscover/Autodiscover.xml",
    "/AutoDiscover/AutoDiscover.xml",
)


@ROUTES.get("/mail/config-v1.1.xml", RouteAccess.PUBLIC)
@ROUTES.get("/.well-known/autoconfig/mail/config-v1.1.xml", RouteAccess.PUBLIC)
async def serve_client_config(context: WebContext) -> web.Response:
    if context.query.get("emailaddress"):
        domain = _read_address(context).domain
    else:  # Users can configure Thunderbird to withhold their address.
        host = context.request.headers.get("Host", "")
        domain = host.partition(":")[0].lower().removeprefix("autoconfig.")
    domain = ascii_domain(domain) if is_valid_domain(domain) else "%EMAILDOMAIN%"
    return _respond_with_xml(thunderbird.build_client_config(_get_endpoints(context), domain))


@ROUTES.get("/mail/apple.mobileconfig", RouteAccess.PUBLIC)
async def serve_apple_profile(context: WebContext) -> web.Response:
    return web.Response(
        body=apple.build_profile(_get_endpoints(context), _read_address(context)),
        content_type="application/x-apple-aspen-config",
        headers={"Content-Disposition": 'attachment; filename="mail.mobileconfig"'},
    )


async def serve_autodiscover(context: WebContext) -> web.Response:
    return _respond_with_xml(outlook.answer_request(_get_endpoints(context), context.body))


for _path in AUTODISCOVER_PATHS:
    ROUTES.add("POST", _path, RouteAccess.PUBLIC, read_only=True)(serve_autodiscover)


@ROUTES.get("/autodiscover/autodiscover.json", RouteAccess.PUBLIC)
@ROUTES.get("/autodiscover/autodiscover.json/v1.0/{address}", RouteAccess.PUBLIC)
async def locate_autodiscover(context: WebContext) -> web.Response:
    """Refers a client of Autodiscover version 2 to version 1, which can describe IMAP."""
    parameters = {name.lower(): value.lower() for name, value in context.query.items()}
    if parameters.get("protocol") != "autodiscoverv1":
        message = "The only supported value of Protocol is AutodiscoverV1."
        error = {"ErrorCode": "InvalidProtocol", "ErrorMessage": message}
        return web.json_response(error, status=400)
    # Outlook may send the password to this URL, so it is never built from the Host header.
    url = context.options.url.rstrip("/") + AUTODISCOVER_PATHS[0]
    return web.json_response({"Protocol": "AutodiscoverV1", "Url": url})


@ROUTES.get(WELL_KNOWN_PATH, RouteAccess.PUBLIC)
async def locate_jmap(context: WebContext) -> web.Response:
    """Refers a client to a gateway. As a proxy, this process would see mail and passwords."""
    url = context.options.endpoints.jmap_session_url
    if not url:
        raise WebError(404, "The administrator has not enabled JMAP.")
    return web.Response(status=307, headers={"Location": url})


def _get_endpoints(context: WebContext) -> MailEndpoints:
    endpoints = context.options.endpoints
    if not (endpoints.choose(MailProtocol.IMAP) or endpoints.choose(MailProtocol.POP3)):
        raise WebError(404, "The administrator has not published any settings for mail clients.")
    return endpoints


def _read_address(context: WebContext) -> MailAddress:
    try:
        return parse_address(context.query.get("emailaddress", ""))
    except ValueError as error:
        raise WebError(400, str(error)) from None


def _respond_with_xml(body: bytes) -> web.Response:
    return web.Response(body=body, content_type="text/xml", charset="utf-8")

"""Outlook's Autodiscover in its plain XML form (MS-OXDSCLI)."""

from datetime import UTC, datetime
from xml.etree.ElementTree import Element, SubElement, TreeBuilder
from xml.parsers import expat

from mailraft.web.autoconfig.syntax import add_texts, parse_address, serialize
from mailraft.web.endpoints import EndpointTls, MailEndpoints, MailProtocol

REQUEST_MAX_BYTES = 8192
_SCHEMAS = "http://schemas.microsoft.com/exchange/autodiscover"
_ROOT_SCHEMA = f"{_SCHEMAS}/responseschema/2006"
RESPONSE_SCHEMA = f"{_SCHEMAS}/outlook/responseschema/2006a"
_INVALID_REQUEST, _UNSUPPORTED_SCHEMA = 600, 601
_TYPES = {MailProtocol.IMAP: "IMAP", MailProtocol.POP3: "POP3", MailProtocol.SUBMISSION: "SMTP"}
_ENCRYPTION = {EndpointTls.IMPLICIT: "SSL", EndpointTls.STARTTLS: "TLS", EndpointTls.NONE: "None"}


def answer_request(endpoints: MailEndpoints, body: bytes) -> bytes:
    """Returns the settings or an error. The protocol sends both with the HTTP status 200."""
    try:
        fields = _parse_request(body)
        address = parse_address(fields.get("emailaddress", ""))
    except ValueError as error:
        return _build_error(_INVALID_REQUEST, str(error))
    if "/outlook/" not in fields.get("acceptableresponseschema", RESPONSE_SCHEMA).lower():
        return _build_error(_UNSUPPORTED_SCHEMA, "This server offers only IMAP, POP3 and SMTP.")
    root = Element("Autodiscover", xmlns=_ROOT_SCHEMA)
    account = SubElement(SubElement(root, "Response", xmlns=RESPONSE_SCHEMA), "Account")
    add_texts(account, AccountType="email", Action="settings")
    for protocol, kind in _TYPES.items():
        if endpoint := endpoints.choose(protocol):
            add_texts(
                SubElement(account, "Protocol"),
                Type=kind,
                Server=endpoint.host,
                Port=endpoint.port,
                LoginName=address.to_unquoted(),
                DomainRequired="off",
                SPA="off",
                SSL="off" if endpoint.tls is EndpointTls.NONE else "on",
                Encryption=_ENCRYPTION[endpoint.tls],
                AuthRequired="on",
            )
    return serialize(root)


def _parse_request(body: bytes) -> dict[str, str]:
    """Returns the text of each element by its local name in lower case. Raises ValueError."""
    if len(body) > REQUEST_MAX_BYTES:
        raise ValueError(f"The request is larger than {REQUEST_MAX_BYTES} bytes.")
    builder, parser = TreeBuilder(), expat.ParserCreate()
    parser.StartDoctypeDeclHandler = _reject_doctype
    parser.StartElementHandler = builder.start
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(body, True)
    except expat.ExpatError, LookupError, ValueError:  # The last two concern the encoding.
        raise ValueError("The request must be well-formed XML without a DTD.") from None
    elements = builder.close().iter()
    return {each.tag.rpartition(":")[2].lower(): (each.text or "").strip() for each in elements}


def _reject_doctype(*_declaration: object) -> None:
    """Stops the parser before a DTD can declare entities, which could expand or name files."""
    raise expat.ExpatError


def _build_error(code: int, message: str) -> bytes:
    root = Element("Autodiscover", xmlns=_ROOT_SCHEMA)
    time = f"{datetime.now(UTC):%H:%M:%S.%f}"
    error = SubElement(SubElement(root, "Response"), "Error", Time=time, Id="0")
    add_texts(error, ErrorCode=code, Message=message, DebugData="")
    return serialize(root)

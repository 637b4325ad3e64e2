"""The configuration profile that adds an account to Mail on iOS and macOS."""

import plistlib
import uuid

from mailraft.web.endpoints import EndpointTls, MailEndpoint, MailEndpoints, MailProtocol
from mailraft.wire.addresses import MailAddress, fold


def build_profile(endpoints: MailEndpoints, address: MailAddress) -> bytes:
    """Returns an unsigned profile. It contains no password, so the device asks for one."""
    login = address.to_unquoted()
    imap = endpoints.choose(MailProtocol.IMAP)
    account = {
        **_describe_payload("com.apple.mail.managed", login),
        "EmailAccountDescription": login,
        "EmailAccountType": "EmailTypeIMAP" if imap else "EmailTypePOP",
        "EmailAddress": address.to_quoted(),
        **_describe_server("Incoming", imap or endpoints.choose(MailProtocol.POP3), login),
        **_describe_server("Outgoing", endpoints.choose(MailProtocol.SUBMISSION), login),
        "OutgoingPasswordSameAsIncomingPassword": True,
    }
    return plistlib.dumps(
        {
            **_describe_payload("Configuration", login),
            "PayloadDescription": f"Adds the mail account {login}.",
            "PayloadContent": [account],
        }
    )


def _describe_payload(kind: str, login: str) -> dict[str, object]:
    # A device replaces an installed profile that has the same identifier. Deriving it from the
    # address therefore lets a user update one account and add another.
    identifier = uuid.uuid5(uuid.NAMESPACE_URL, f"mailto:{fold(login)}#{kind}")
    return {
        "PayloadType": kind,
        "PayloadVersion": 1,
        "PayloadIdentifier": f"mailraft.{identifier}",
        "PayloadUUID": str(identifier).upper(),
        "PayloadDisplayName": login,
    }


def _describe_server(
    direction: str, endpoint: MailEndpoint | None, login: str
) -> dict[str, object]:
    if endpoint is None:
        return {}
    values = {
        "HostName": endpoint.host,
        "PortNumber": endpoint.port,
        "UseSSL": endpoint.tls is not EndpointTls.NONE,  # This includes STARTTLS.
        "Username": login,
        "Authentication": "EmailAuthPassword",
    }
    return {f"{direction}MailServer{name}": value for name, value in values.items()}

"""Validates the address in a client's request, and writes XML."""

from xml.etree.ElementTree import Element, SubElement, indent, tostring

from mailraft.wire.addresses import MailAddress, is_valid_domain

ADDRESS_MAX_LENGTH = 320


def parse_address(text: str) -> MailAddress:
    """Parses a complete mail address. Raises ValueError with a message that does not repeat it."""
    # XML cannot represent most control characters, even as character references.
    if len(text) <= ADDRESS_MAX_LENGTH and text.isprintable():
        address = MailAddress.parse(text.strip())
        if address.local_part and is_valid_domain(address.domain):
            return address
    raise ValueError("The request needs a complete mail address, such as alice@example.org.")


def add_texts(parent: Element, **texts: str | int) -> None:
    """Appends one child element for each keyword argument."""
    for tag, text in texts.items():
        SubElement(parent, tag).text = str(text)


def serialize(root: Element) -> bytes:
    indent(root)
    return f'<?xml version="1.0" encoding="utf-8"?>\n{tostring(root, "unicode")}\n'.encode()

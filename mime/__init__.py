"""Mail syntax, shared by the node, the gateway and the import and export commands.

The package does no I/O and imports no other mailraft package. Its parsers accept any input, take
linear time and have fixed limits. Malformed mail yields a partial result and not an exception.

Header:
  fields            finds the end of a header; unfolds fields; parses MIME parameters
  raw_fields        selects header fields as bytes, exactly as they were written
  addresses         parses address lists, either decoded or as written
  dates             parses the Date field
  encoded_words     decodes and encodes RFC 2047 encoded words
  message_ids       parses Message-ID, In-Reply-To and References
  subjects          extracts the base subject

Body:
  parts             parses the tree of MIME parts, with their byte offsets
  multipart         splits a multipart body at its boundary
  transfer          decodes base64 and quoted-printable text for searching and previews
  transfer_streams  decodes them exactly and incrementally, for downloads
  charsets          maps charset names to codecs, and decodes text
  display_text      decodes and truncates the text of a part for display
  html_text         extracts the visible text of HTML
  html_lines        converts HTML to plain text with its lines
  signed            extracts the content of opaque signed mail
  message_text      extracts all searchable text of a message
  preview           builds the preview of a message, and detects attachments
  line_ends         converts bare LF to CRLF

Sending:
  compose           builds messages, and strictly checks the header of a submitted one

Reports:
  delivery_reports  parses bounces, other delivery status notifications and complaints
  report_senders    decides from the header whether a message may be a report
  report_parts      divides a report into its sections
  report_text       reads a bounce that has only an explanation
  returned_header   finds the returned header in a report, and reads its fields
  status_codes      finds enhanced status codes, and tells permanent from temporary failures

IMAP:
  imap              formats ENVELOPE and BODYSTRUCTURE

Comparison and names:
  folding           normalizes text for searching
  collation         builds sort keys
  utf7              converts mailbox names to and from modified UTF-7

Utilities:
  chunked_bytes     reads a large message with only a few chunks in memory
  steps             lets an event loop interrupt a long parse

The native core (node/native/core/mime) reimplements the common cases of the envelope and preview
code, and both must return the same results. The node stores those results, so a change to them
usually requires a new PARSER_VERSION in node/services/mime/derive.py.
"""

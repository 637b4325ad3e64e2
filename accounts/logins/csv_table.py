"""Splits a CSV file (RFC 4180) into its header and its rows, whichever program has saved it.

The separator is the one with which a line near the top has the most known headings. Guessing it
from the rows was rejected, because passwords and hashes contain all of the usual separators.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from mailraft.accounts.logins.csv_columns import CsvHeader
from mailraft.common.errors import SettingsError

_SEPARATORS: Final = ",;\t|"
_TOP_LINES_MAX: Final = 30
_HEADER_LINES_MAX: Final = 10  # A heading can contain line breaks.
_COLUMNS_MAX: Final = 500
# The mark of UTF-32LE begins with that of UTF-16LE, so it comes first.
_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
# Before a password scheme or empty fields, even a name with a comma is that of a passwd-file.
_PASSWD_LINE: Final = re.compile(
    r'[^\s:|]+(?:[:|](?:\{[\w.-]+\}|\$\w+\$)|:[^:]*::)|[^\s,;"|:]+(?::[^:]*){4}'
)
_SHORT_PASSWD_LINE: Final = re.compile(r'[^\s,;"|:]+[:|]\S')
_COMMENT: Final = re.compile(r"\s*#(?![,;\t])")  # The heading "#" numbers the rows.
# Each row of Modoboa's export begins with its kind, and an account also has a role.
_MODOBOA_LINE: Final = re.compile(
    r'(?i) *"?(?:account(?=.*(?:SimpleUsers|DomainAdmins|Resellers|SuperAdmins))'
    r'|domain(?=\W{1,4}[\w-]+\.\w))"? *([,;\t])'
)
_ROW_WITHOUT_HEADER: Final = re.compile(r"[^:|@#]*@[\w.-]+\"? *[,;\t]")
_TEXT_FORMULA: Final = re.compile(r'="([^"]*)"')
_ENCODING_ADVICE: Final = "save the file as CSV in UTF-8"


class CsvRow(NamedTuple):
    """The cells of a row without surrounding white space, and the line on which it begins."""

    line: int
    cells: list[str]


class CsvTable(NamedTuple):
    """The rows that are not empty. An export of Modoboa has no header."""

    header: CsvHeader | None
    header_line: int
    rows: list[CsvRow]
    skipped_lines: list[int]  # These are above the header, but contain an @.
    is_encoding_guessed: bool


def read_table(content: bytes) -> CsvTable | None:
    """Return the table in a file, or None if it is no CSV file. Raises SettingsError."""
    if content.startswith(_WORKBOOK_SIGNATURES):
        raise SettingsError(f"this is a workbook or an archive; {_ENCODING_ADVICE}")
    text, is_guessed = _decode(content)
    lines = io.StringIO(text, newline="").readlines()
    filled = (index for index, line in enumerate(lines) if line.strip().strip(_SEPARATORS))
    top = list(islice(filled, _TOP_LINES_MAX))
    uncommented = [lines[each] for each in top if not _COMMENT.match(lines[each])]
    if uncommented and _PASSWD_LINE.match(uncommented[0]):
        return None
    start, separator, header = _find_header(lines, top)
    if header is None:
        start, separator = _find_modoboa_rows(lines, top)
    if not separator:
        # As a passwd-file, `ann@example.org,pass:word` would name a user with half a password.
        if _count(_ROW_WITHOUT_HEADER, uncommented) > _count(_SHORT_PASSWD_LINE, uncommented):
            raise build_header_error()
        return None
    if "\ufffd" in text:
        line = next(number for number, each in enumerate(lines, 1) if "\ufffd" in each)
        raise SettingsError(f"line {line} has a damaged character; {_ENCODING_ADVICE}")
    rows = list(_split_rows(lines, start, separator))
    if header is not None:
        # Files that were joined have several headers.
        rows = [each for each in rows if each.cells != header.headings]
    skipped = [each + 1 for each in top if each < start and "@" in lines[each]]
    return CsvTable(header, start + 1, rows, skipped, is_guessed)


def build_header_error() -> SettingsError:
    """Return the error for a file whose columns are unknown."""
    return SettingsError(
        "no row names the column of the addresses; begin the file with a header such as "
        "Email,Name,Password,Quota"
    )


def _count(pattern: re.Pattern[str], lines: Sequence[str]) -> int:
    return sum(bool(pattern.match(each)) for each in lines)


def _decode(content: bytes) -> tuple[str, bool]:
    """Return the text of a file, and whether nothing in it confirms the encoding."""
    marked = (name for mark, name in _BYTE_ORDER_MARKS.items() if content.startswith(mark))
    encoding = next(marked, "")
    if not encoding and content[:2].count(0) == 1:
        encoding = "utf-16-le" if content[0] else "utf-16-be"
    if encoding or content.startswith(codecs.BOM_UTF8):
        return content.decode(encoding or "utf-8", "replace").lstrip("\ufeff"), False
    with suppress(UnicodeDecodeError):
        return content.decode(), False
    # Excel writes this encoding in Western Europe and the Americas.
    return content.decode("cp1252", "replace"), True


def _find_header(lines: Sequence[str], top: Sequence[int]) -> tuple[int, str, CsvHeader | None]:
    """Return the index of the header's line, its separator and its columns."""
    best: tuple[int, str, CsvHeader | None] = (0, "", None)
    best_count = 0
    for index in top:
        if _COMMENT.match(lines[index]) or _MODOBOA_LINE.match(lines[index]):
            continue
        for separator in _SEPARATORS:
            header = _parse_header(lines[index : index + _HEADER_LINES_MAX], separator)
            if header is not None and header.known_count > best_count:
                best = (index, separator, header)
                best_count = header.known_count
    return best


def _parse_header(lines: Sequence[str], separator: str) -> CsvHeader | None:
    try:
        cells = next(_split_rows(lines, 0, separator)).cells
    except SettingsError, StopIteration:
        return None
    # These are rows, or lines of a passwd-file for a user with a name such as "mail".
    if len(cells) > _COLUMNS_MAX or ":" in cells[0] or any("@" in each for each in cells):
        return None
    header = CsvHeader.parse(cells)
    if "|" in lines[0] and header.known_count == 1:
        return None
    return header if header.names_accounts else None


def _find_modoboa_rows(lines: Sequence[str], top: Sequence[int]) -> tuple[int, str]:
    """Return the index of the first line, and its separator if the file has Modoboa's format."""
    for index in top:
        if match := _MODOBOA_LINE.match(lines[index]):
            return top[0], match[1]
    return 0, ""


def _split_rows(lines: Sequence[str], start: int, separator: str) -> Iterator[CsvRow]:
    # Without `strict`, an unclosed quotation mark would hide all later rows.
    reader = csv.reader(lines[start:], delimiter=separator, skipinitialspace=True, strict=True)
    line = start + 1
    try:
        for raw_cells in reader:
            cells = list(map(_clean_cell, raw_cells))
            while cells and not cells[-1]:
                cells.pop()
            if cells:
                yield CsvRow(line, cells)
            line = start + reader.line_num + 1
    except csv.Error:
        raise SettingsError(
            f"line {line} has a quoted cell that does not end directly before a separator; "
            "write a quotation mark within such a cell twice"
        ) from None


def _clean_cell(cell: str) -> str:
    cell = cell.strip().strip("\ufeff\u200b")
    # Exports write this formula so that Excel does not convert a text to a number.
    match = _TEXT_FORMULA.fullmatch(cell)
    return match[1] if match else cell

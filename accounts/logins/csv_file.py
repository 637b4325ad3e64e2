"""Converts the rows of a CSV file into the entries that an import applies to accounts."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from mailraft.accounts.addresses.typed import extract_address
from mailraft.accounts.administration.names import find_name_problem
from mailraft.accounts.logins import csv_cells, csv_passwords, csv_recipients
from mailraft.accounts.logins.csv_columns import AccountColumn, CsvHeader, fold_word
from mailraft.accounts.logins.csv_table import CsvRow, CsvTable, read_table
from mailraft.accounts.logins.import_report import LineRemark
from mailraft.accounts.logins.passwd_file import PasswdEntry, RecipientKind, allows_all_networks
from mailraft.accounts.personal_names import parse_personal_name
from mailraft.common.errors import SettingsError
from mailraft.passwords.hashes import PASSWORD_MAX_BYTES
from mailraft.wire.addresses import fold

_Cells = Mapping[AccountColumn, str]
_MODOBOA_HEADER: Final = CsvHeader.parse(
    ("", "", "password", "first name", "last name", "enabled", "", "address", "quota (MB)")
)
_MODOBOA_LOGIN: Final = 1
_MODOBOA_ROLE: Final = 6
_MODOBOA_CELLS_MIN: Final = 7
_MODOBOA_OTHER_KINDS: Final = ("domain", "domainalias", "relaydomain", "alias", "forward", "dlist")
_NULLS: Final = ("NULL", "\\N")  # The export of a database table marks an empty cell in this way.
_SECONDARY_ADDRESSES_MAX: Final = 1_000
_STATUS_COLUMNS: Final = (
    AccountColumn.ENABLED,
    AccountColumn.STATUS,
    AccountColumn.NEW_STATUS,
    AccountColumn.DISABLED,
)


class CsvAccounts(NamedTuple):
    """The entries of a CSV file, and notices about the parts that have none."""

    entries: list[PasswdEntry]
    notices: list[LineRemark]
    assumed_count: int = 0  # So many passwords were taken for plaintext without evidence.

    def list_warnings(self, remedy: str) -> list[str]:
        """Return a warning if plaintext was assumed. `remedy` says how to state the scheme."""
        if not self.assumed_count:
            return []
        noun = "password has" if self.assumed_count == 1 else "passwords have"
        warning = (
            f"{self.assumed_count} {noun} no scheme, so plaintext is assumed, and the text of the "
            f"cell logs in, even if it is a hash or a remark; {remedy}"
        )
        return [warning]


def parse(
    content: bytes, rows_max: int | None = None, default_scheme: str = ""
) -> CsvAccounts | None:
    """Return the accounts of a file, or None if it is no CSV file. Raises SettingsError.

    `default_scheme` applies to the passwords that name no scheme.
    """
    table = read_table(content)
    if table is None:
        return None
    if rows_max is not None and len(table.rows) > rows_max:
        raise SettingsError(f"the file has more than {rows_max:,} rows; split it")
    notices = [
        LineRemark(each, "", "ignored, because it is above the table")
        for each in table.skipped_lines
    ]
    if table.header is None:
        header = _MODOBOA_HEADER
        rows = [each for row in table.rows if (each := _select_modoboa_row(row, notices))]
    else:
        header = _ignore_street_column(table.header, table.rows)
        rows = table.rows
        notices += _check_header(table, header)
    if not rows:
        raise SettingsError("the file has no row with an account")
    if table.is_encoding_guessed:
        why = "the file is not UTF-8, so it was read as Windows-1252; check the personal names"
        notices.append(LineRemark(table.header_line, "", why))
    parser = _RowParser(header, rows, default_scheme, is_encoding_guessed=table.is_encoding_guessed)
    entries = [parser.parse(each) for each in rows]
    return CsvAccounts(entries, notices, parser.assumed_count)


def _read_cells(header: CsvHeader, row: CsvRow) -> _Cells:
    cells = dict.fromkeys(AccountColumn, "")
    for column, position in header.positions.items():
        if position < len(row.cells) and row.cells[position] not in _NULLS:
            cells[column] = row.cells[position]
    return cells


def _ignore_street_column(header: CsvHeader, rows: list[CsvRow]) -> CsvHeader:
    """Return the header without the column Address if only the user names are mail addresses."""
    has_full_user_name = False
    for row in rows:
        cells = _read_cells(header, row)
        address = extract_address(cells[AccountColumn.ADDRESS])
        if "@" in address and not find_name_problem(address):
            return header
        has_full_user_name |= "@" in cells[AccountColumn.USER]
    positions = dict(header.positions)
    if has_full_user_name:
        positions.pop(AccountColumn.ADDRESS, None)
    return header._replace(positions=positions)


def _check_header(table: CsvTable, header: CsvHeader) -> list[LineRemark]:
    """Refuse an ambiguous header, and return a notice about the columns that are not imported."""
    if heading := header.find_repeated():
        raise SettingsError(f"line {table.header_line} has the heading {heading!r} twice")
    if content := header.find_other_content():
        raise SettingsError(f"this table lists {content}; export the table `mailbox` instead")
    filled = {index for row in table.rows for index, cell in enumerate(row.cells) if cell}
    unused = [each for each in header.list_unused() if each in filled]
    if not unused:
        return []
    # The first row of a file without a header can have one such word, and also a password.
    is_certain = header.known_count > 1
    headings = [" ".join(each.split()) if is_certain else "" for each in header.headings]
    names = (headings[each] or f"column {each + 1}" for each in unused)
    return [LineRemark(table.header_line, "", f"ignored columns: {', '.join(names)}")]


def _select_modoboa_row(row: CsvRow, notices: list[LineRemark]) -> CsvRow | None:
    """Return the cells of a mailbox in Modoboa's export, which also lists domains and aliases."""
    address_position = _MODOBOA_HEADER.positions[AccountColumn.ADDRESS]
    quota_position = _MODOBOA_HEADER.positions[AccountColumn.QUOTA]
    if row.cells[0].lower() in _MODOBOA_OTHER_KINDS or len(row.cells) == 1:
        notices.append(LineRemark(row.line, "", "ignored, because it is no account"))
        return None
    if len(row.cells) < _MODOBOA_CELLS_MIN:
        return row  # It is rejected, because it lacks the address.
    cells = [*row.cells, "", ""][: quota_position + 1]
    if not cells[address_position]:
        notices.append(LineRemark(row.line, "", "ignored, because the user has no mailbox"))
        return None
    if cells[_MODOBOA_ROLE].lower() != "simpleusers":
        notices.append(LineRemark(row.line, "", "the role of an admin is not imported"))
    if fold(cells[_MODOBOA_LOGIN]) != fold(cells[address_position]):
        notices.append(LineRemark(row.line, "", "the address replaces the login name"))
    if cells[quota_position] == "0":  # In Modoboa, this selects the default of the domain.
        cells[quota_position] = ""
    return CsvRow(row.line, cells)


class _RowParser:
    """Parses the rows of one table in order."""

    def __init__(
        self,
        header: CsvHeader,
        rows: list[CsvRow],
        default_scheme: str,
        *,
        is_encoding_guessed: bool,
    ) -> None:
        self.assumed_count = 0
        self._default_scheme = default_scheme
        self._header = header
        self._is_encoding_guessed = is_encoding_guessed
        self._quota_unit = header.quota_unit
        self._is_from_server = header.is_from_server
        self._is_mailbox_table = header.is_mailbox_table
        self._first_lines: dict[str, int] = {}
        self._protocol_switches = header.list_protocol_switches()
        table = [_read_cells(header, each) for each in rows]
        # A word among addresses is a remark such as "Total", and not the name of an account.
        self._needs_domain = AccountColumn.ADDRESS in header.positions or any(
            "@" in _choose_address(each) for each in table
        )
        passwords = [each[AccountColumn.PASSWORD] for each in table]
        self._has_hashes = not default_scheme and csv_passwords.is_hash_column(header, passwords)
        self._is_generated = csv_passwords.has_generated_passwords(passwords)
        self._has_licenses = AccountColumn.PRINCIPAL_NAME in header.positions and any(
            each[AccountColumn.LICENSES] for each in table
        )

    def parse(self, row: CsvRow) -> PasswdEntry:
        """Return the entry of a row, whose `error` says why it cannot be imported."""
        entry = PasswdEntry(row.line, is_csv=True)
        try:
            self._fill(entry, row)
        except ValueError as error:
            entry.error = str(error)
        return entry

    def _fill(self, entry: PasswdEntry, row: CsvRow) -> None:
        if len(row.cells) > len(self._header.headings):
            raise ValueError(
                "the row has more cells than the header; put a cell that contains the separator "
                "in quotation marks"
            )
        cells = _read_cells(self._header, row)
        entry.kind = csv_recipients.parse_kind(cells, is_from_server=self._is_mailbox_table)
        if entry.kind not in (RecipientKind.PERSON, RecipientKind.SHARED):
            with suppress(ValueError):  # The row is left out, so it needs no valid address.
                entry.user = self._parse_address(cells)
                entry.has_unusable_password = bool(cells[AccountColumn.PASSWORD])
            return
        entry.user = self._parse_address(cells)
        first_line = self._first_lines.setdefault(entry.user, row.line)
        if first_line != row.line:
            raise ValueError(f"line {first_line} has the same address")
        entry.personal_name = parse_personal_name(_choose_personal_name(cells).replace("\t", " "))
        entry.max_bytes = csv_cells.parse_quota(
            cells[AccountColumn.QUOTA], self._quota_unit, is_from_server=self._is_from_server
        )
        entry.max_messages = csv_cells.parse_count(cells[AccountColumn.MESSAGE_LIMIT])
        self._fill_secondary_addresses(entry, cells)
        if entry.kind is RecipientKind.SHARED:
            return
        self._fill_status(entry, cells)
        self._apply_protocol_switches(entry, row)
        try:
            self._fill_password(entry, cells)
        except ValueError as error:
            entry.has_unusable_password = True
            if not entry.disabled:  # A lock matters more than a password that cannot be used.
                raise
            entry.notices.append(f"the password is left out: {error}")

    def _fill_secondary_addresses(self, entry: PasswdEntry, cells: _Cells) -> None:
        listed = csv_recipients.list_addresses(cells[AccountColumn.PROXY_ADDRESSES])
        listed += csv_recipients.list_addresses(cells[AccountColumn.ALIASES])
        if len(listed) > _SECONDARY_ADDRESSES_MAX:
            raise ValueError(f"the row has more than {_SECONDARY_ADDRESSES_MAX:,} addresses")
        valid = [e for e in map(extract_address, listed) if "@" in e and not find_name_problem(e)]
        if len(valid) < len(listed):
            entry.notices.append("a secondary address is left out, because it is not valid")
        self._check_encoding("".join(valid), "secondary address")
        entry.secondary_addresses = sorted(set(map(fold, valid)) - {entry.user})

    def _fill_status(self, entry: PasswdEntry, cells: _Cells) -> None:
        if self._has_licenses:
            entry.is_unlicensed = fold_word(cells[AccountColumn.LICENSES]) in ("", "unlicensed")
        for column in _STATUS_COLUMNS:
            is_negated = column is AccountColumn.DISABLED
            if csv_cells.parse_disabled(cells[column], is_negated=is_negated):
                entry.disabled = True
                entry.locked = "the row says so"

    def _apply_protocol_switches(self, entry: PasswdEntry, row: CsvRow) -> None:
        switches = [row.cells[each] for each in self._protocol_switches if each < len(row.cells)]
        refusals = [csv_cells.parse_disabled(each, is_negated=False) for each in switches]
        if refusals and all(refusals):
            entry.disabled = True
            entry.locked = "the row allows no protocol"
        elif any(refusals):
            entry.notices.append("the row turns off some protocols, but mailraft allows them all")

    def _parse_address(self, cells: _Cells) -> str:
        address = _choose_address(cells)
        if not address:
            raise ValueError("the row has no address")
        # The cause is not named, because it can quote the cell.
        if find_name_problem(address) or (self._needs_domain and "@" not in address):
            raise ValueError("the address is not valid; it must have the form name@example.org")
        self._check_encoding(address, "address")
        user = extract_address(cells[AccountColumn.USER])
        if cells[AccountColumn.ADDRESS] and "@" in user and fold(user) != fold(address):
            raise ValueError("the address and the user name differ; remove one of these columns")
        return fold(address)

    def _fill_password(self, entry: PasswdEntry, cells: _Cells) -> None:
        networks = cells[AccountColumn.ALLOW_NETS]
        if networks and not allows_all_networks(networks):
            raise ValueError("allow_nets is not supported: logins cannot be limited to networks")
        # mailcow ignores the stored hash of a user who logs in through an identity provider.
        if fold_word(cells[AccountColumn.AUTH_SOURCE]) not in ("", "mailcow", "local"):
            entry.has_unusable_password = bool(cells[AccountColumn.PASSWORD])
            entry.notices.append(
                "no password is imported, because authsource names another service"
            )
            return
        hashed = cells[AccountColumn.HASH]
        if hashed and cells[AccountColumn.PASSWORD]:
            raise ValueError("the row has both a password and a hash; remove one of them")
        cell = hashed or cells[AccountColumn.PASSWORD]
        if "\n" in cell or "\r" in cell:
            raise ValueError("the password contains a line break")
        if len(cell.encode()) > PASSWORD_MAX_BYTES:
            raise ValueError(f"the password is longer than {PASSWORD_MAX_BYTES:,} bytes")
        self._check_encoding(cell, "password")
        function = cells[AccountColumn.HASH_FUNCTION]
        unlocked = csv_passwords.remove_lock(cell)
        if unlocked != cell:
            entry.disabled = True
            entry.locked = "the hash is locked"
        # In Google's table, each row says whether it has a hash.
        is_hash = bool(hashed) or (
            self._has_hashes and AccountColumn.HASH_FUNCTION not in self._header.positions
        )
        password = csv_passwords.parse_password(
            unlocked,
            function,
            is_hash=is_hash,
            default_scheme=self._default_scheme,
            is_generated=self._is_generated,
        )
        if password.is_assumed:
            self.assumed_count += 1
        if password.is_placeholder:
            entry.has_unusable_password = True
            entry.notices.append(
                "the password is left out, because it seems to be a placeholder; if it is none, "
                "write {PLAIN} before it"
            )
        entry.password = password.text
        entry.is_plaintext = password.is_plaintext

    def _check_encoding(self, text: str, noun: str) -> None:
        # A wrong guess would lose mail or lock the user out.
        if self._is_encoding_guessed and not text.isascii():
            raise ValueError(f"the {noun} is not ASCII, so the file must be saved in UTF-8")


def _choose_address(cells: _Cells) -> str:
    primary = csv_recipients.find_primary_address(cells[AccountColumn.PROXY_ADDRESSES])
    # The login name of Microsoft 365 can be in another domain than the address.
    text = primary or cells[AccountColumn.ADDRESS]
    address = extract_address(text or cells[AccountColumn.USER])
    if address and "@" not in address and cells[AccountColumn.DOMAIN]:
        return f"{address}@{cells[AccountColumn.DOMAIN].removeprefix('@')}"
    return address


def _choose_personal_name(cells: _Cells) -> str:
    if name := cells[AccountColumn.PERSONAL_NAME]:
        return name
    name = cells[AccountColumn.NAME]
    first_name = cells[AccountColumn.FIRST_NAME]
    last_name = cells[AccountColumn.LAST_NAME]
    if last_name:
        return f"{first_name} {last_name}" if first_name or not name else _join(name, last_name)
    return _join(first_name, name)


def _join(first: str, second: str) -> str:
    """Join two parts of a name, of which the column "Name" can hold either one or both."""
    if set(first.split()).issubset(second.replace(",", " ").split()):
        return second
    if set(second.split()).issubset(first.replace(",", " ").split()):
        return first
    return f"{first} {second}"

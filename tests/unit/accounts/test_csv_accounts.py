"""A CSV file gives the same accounts in every spelling, or a message without any password."""

from __future__ import annotations

import base64
import hashlib

import pytest

from mailraft.accounts.logins import csv_file
from mailraft.common.errors import SettingsError

SECRET = "s3cr3t:w|rd"  # noqa: S105
HASH = "{SSHA}sgbW9fZo06qDRCKMbO0niHiwm6W3byVD"
GIB = 2**30
TABLE = [
    ["Email", "Name", "Password", "Quota", "Active"],
    ["jo@example.org", "Jörg Müller", SECRET, "1.5 GB", "yes"],
    ["ann@example.org", "Ann", "", "", "no"],
]
EXPECTED = [
    ("jo@example.org", "Jörg Müller", SECRET, True, 3 * GIB // 2, False),
    ("ann@example.org", "Ann", "", False, None, True),
]


def write(separator=",", end="\n", quote=""):
    """Return the text of the sample table."""
    return "".join(separator.join(f"{quote}{e}{quote}" for e in row) + end for row in TABLE)


def read(content):
    """Return the values of each row, or its error."""
    content = content.encode() if isinstance(content, str) else content
    return [
        e.error or (e.user, e.personal_name, e.password, e.is_plaintext, e.max_bytes, e.disabled)
        for e in csv_file.parse(content).entries
    ]


@pytest.mark.parametrize(
    "content",
    [
        write(),
        write(";", "\r\n").replace("1.5", "1,5"),
        write("\t", "\r"),
        write("|", quote='"'),
        write(", ", quote='"'),
        write(" ; ", ";;\n\n;;;\n"),
        "sep=;\n" + write(";"),
        'Staff: 5" list, 2026\nEmail\n\n' + write(),
        write() + write().partition("\n")[0],
        write().replace("Email", "E-MAIL ADDRESS").replace("jo@example", "Jo@EXAMPLE"),
        write().replace("ö", "o\u0308").replace("ann@example.org", "Ann <ann@example.org>"),
        write().replace("Quota", "Quota (MB)").replace("1.5 GB", "1536"),
        *map(write().encode, ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252")),
    ],
)
def test_spellings_give_the_same_accounts(content):
    """Separators, line ends, quotes, titles, empty rows, letter case and encodings can differ."""
    assert read(content) == EXPECTED


@pytest.mark.parametrize(
    ("content", "password", "max_bytes"),
    [
        pytest.param(
            "username\tpassword\tname\tquota\tlocal_part\tdomain\tactive\n"
            f"jo@example.org\t{HASH}\tJo Ash\t{GIB}\tjo\texample.org\t2\n",
            *(HASH, GIB),
            id="the table of mailcow",
        ),
        pytest.param(
            "local_part,domain,name,quota,active\njo,example.org,Jo Ash,1024,0\n",
            *("", GIB),
            id="the fields of mailcow's API",
        ),
        pytest.param(
            '\ufeff\nUsername;Name;Quota;Active;"Last modified"\n'
            'jo@example.org;"Jo Ash";1024;0;x\n',
            *("", GIB),
            id="PostfixAdmin",
        ),
        pytest.param(
            "domain;example.org;0;0;True\naccount;admin;x;;;True;SuperAdmins;\n"
            f"account;jo@example.org;{HASH};Jo;Ash;False;SimpleUsers;jo@example.org;1024\n"
            "alias;all@example.org;True;jo@example.org\n",
            *(HASH, GIB),
            id="Modoboa",
        ),
        pytest.param(
            "First Name [Required],Last Name [Required],Email Address [Required],"
            "Password [Required],Status [READ ONLY],Recovery Email\n"
            "Jo,Ash,jo@example.org,****,Suspended,jo@example.net\n",
            *("", None),
            id="a download of Google Workspace",
        ),
        pytest.param(
            "First Name,Last Name,Email Address,Password,Password Hash Function [UPLOAD ONLY],"
            f"New Status [UPLOAD ONLY]\nJo,Ash,jo@example.org,{'a' * 40},SHA-1,Suspended\n",
            *("{SHA1.HEX}" + "a" * 40, None),
            id="an upload for Google Workspace",
        ),
        pytest.param(
            "Block credential,Display name,First name,Proxy addresses,User principal name\n"
            "True,Jo Ash,J,smtp:j@example.org+SMTP:jo@example.org+SIP:j@a.test,jo@tenant.example\n",
            *("", None),
            id="Microsoft 365",
        ),
        pytest.param(
            "#TYPE Mailbox\nName,PrimarySmtpAddress,DisplayName,ProhibitSendReceiveQuota,"
            'AccountDisabled\njo,jo@example.org,Jo Ash,"1 GB (1,073,741,824 bytes)",True\n',
            *("", GIB),
            id="Exchange",
        ),
        pytest.param(
            "Vorname;Name;E-Mail;Aktiv\nJo;Ash;jo@example.org;FALSCH\n", "", None, id="German"
        ),
    ],
)
def test_the_exports_of_other_servers(content, password, max_bytes):
    """Each one has its own headings, units and way to disable a user."""
    assert read(content) == [("jo@example.org", "Jo Ash", password, False, max_bytes, True)]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (f"{SECRET},Jo,jo@example.org", "address is not valid"),
        ("Total", "address is not valid"),
        (f",Jo,{SECRET}", "no address"),
        (f"jo@example.org,Ash,Jo,{SECRET},1G,yes", "more cells"),
        (f"jo@example.org,Ash,Jo,{SECRET}", "quota must be a size"),
        (f"jo@example.org,Jo,,,{SECRET}", "status must be"),
        (f'jo@example.org,"Jo\nann@example.org,Ann,{SECRET}"', "line breaks"),
        ("jo@example.org,Jo,,5", "no unit"),
        ('jo@example.org,Jo,,"1,024 MB"', "thousands"),
        ("jo@example.org,Jo,,1.024 MB", "thousands"),
        ("jo@example.org,Jo,,1.07374E+09", "exponent"),
        ("jo@example.org,Jo,{s3cr3t}x", "unsupported scheme"),
        (f"jo@example.org,Jo,{'ab' * 16}", "seems to be a hash"),
        ("jo@example.org,Jo,1.23457E+11", "as a number"),
        ("jo@example.org\nJO@example.org", "line 2 has the same address"),
    ],
)
def test_a_rejected_row_names_its_cause(row, cause):
    """Neither the message nor the name under which it is reported contains a password."""
    entry = csv_file.parse(f"{','.join(TABLE[0])}\n{row}\n".encode()).entries[-1]
    assert cause in entry.error
    assert "s3cr3t" not in f"{entry.user} {entry.error}".lower()


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (f"jo@example.org,{SECRET}\n".encode(), "header"),
        (f"Staff\nCourriel;Secret\njo@example.org;{SECRET}\n".encode(), "header"),
        (b"Email,E-Mail\na@example.org,b@example.org\n", "twice"),
        (b'Email,Notes\na@example.org,"open\nb@example.org,x\n', "line 2 has a quoted cell"),
        (b"Email,Name\n", "no row"),
        (b"address,goto,active\na@example.org,b@example.org,1\n", "lists aliases"),
        (b"username,password,superadmin\na@example.org,x,1\n", "lists admins"),
        (b"Email,Name\na@example.org,\x81\n", "line 2 has a damaged character"),
        (b"PK\x03\x04", "workbook"),
    ],
)
def test_a_rejected_file_names_its_cause(content, cause):
    """Nothing is imported from a file whose rows cannot be told apart."""
    with pytest.raises(SettingsError, match=cause):
        csv_file.parse(content)


@pytest.mark.parametrize(
    ("cell", "password", "is_plaintext", "disabled"),
    [
        ("!", "", False, False),
        ("!" + "Ab3d" * 10, "", False, False),
        (f"!{HASH}", HASH, False, True),
        ("!!$6$salt$" + "x" * 86, "$6$salt$" + "x" * 86, False, True),
        ("!important-1", "!important-1", True, False),
    ],
)
def test_a_lock_does_not_become_a_password(cell, password, is_plaintext, disabled):
    """As plaintext, it would admit everybody who has seen the file."""
    content = f"Email,Password\njo@example.org,{cell}\n"
    assert read(content) == [("jo@example.org", "", password, is_plaintext, None, disabled)]


def parse_last(content):
    """Return the entry of the last row."""
    return csv_file.parse(content.encode()).entries[-1]


@pytest.mark.parametrize(
    "cell",
    [
        *("RESOURCE", "null", "(null)", "N/A", "x", "-", "••••••••", "XXXXXXXX", "<your password>"),
        *("*LK*", "!locked", "Not set", "[REDACTED]", "System.Security.SecureString", "#DIV/0!"),
        *("$6$salt$cut", "$2y$10$", "{SSHA256", f"*LK*{HASH}", f"off-$6$salt${'x' * 86}"),
        *("*" + "AB" * 20, "!" + "ab" * 16, "ab" * 16 + ":salt", "$P$B" + "x" * 30),
        *("W6ph5Mm5Pz8GgiULbPgzG37mj9g=", "sha1$salt$" + "ab" * 20),
        *("[MD5-CRYPT]" + "ab" * 16, "(ssha)" + "Zx" * 16, "<SHA1.HEX>" + "ab" * 20),
        *("SSHA}" + "Zx" * 16, "CRYPT:ab01FAX.bQRSU", "PLAIN-MD5 " + "ab" * 16, "[PLAIN]secret12"),
        *("see vault", "k.A.", "Ask IT", "per Brief", "ab01FAX.bQRSU", "5d2e19393cc5ef67"),
    ],
)
def test_a_value_that_is_not_understood_is_no_password(cell):
    """It is reported, and only {PLAIN} makes it a password."""
    entry = parse_last(f"Email,Password\njo@example.org,{cell}")
    assert not entry.password
    assert entry.error or entry.notices
    assert parse_last(f"Email,Password\njo@example.org,{{PLAIN}}{cell}").password == cell


@pytest.mark.parametrize(
    "start",
    [
        "username,password,maildir",
        f"username,password\na@example.org,{HASH}",
        f"Email,Password\na@example.org,{HASH}\nb@example.org,{HASH}",
        "Email,Password\na@example.org,cd01FAX.bQRSU\nb@example.org,ef01FAX.bQRSU",
    ],
)
def test_a_column_of_hashes_has_no_plaintext(start):
    """A bare word in it is a marker or a hash without a scheme."""
    assert "column is for hashes" in parse_last(f"{start}\njo@example.org,ab01FAX.bQRSU").error


@pytest.mark.parametrize("algorithm", ["md5", "sha1", "sha224", "sha256", "sha384", "sha512"])
def test_no_digest_without_its_scheme_becomes_a_password(algorithm):
    """This holds for the usual lengths of the salt, in base64 and in hexadecimal digits."""
    for salt_bytes in (0, 4, 6, 8, 10, 12, 16, 20, 32):
        salt = bytes(range(100, 100 + salt_bytes))
        data = hashlib.new(algorithm, b"correct horse" + salt).digest() + salt
        for cell in (base64.b64encode(data).decode(), data.hex(), data.hex().upper()):
            entry = parse_last(f"Email,Password\nann@example.org,a-b-c-42\njo@example.org,{cell}")
            assert "hash without a scheme" in entry.error, cell
            assert not entry.password


@pytest.mark.parametrize(
    "cells",
    [
        ["Sommerregen22", "see you later", "Harbour-walk-42", "1234567012345670", "k" + "az" * 16],
        ["ab01FAXxbQRSU", "Zq81LmXxbQRS7"],
        ["5d2e19393cc5ef67", "9d2e19393cc5ef67"],
    ],
)
def test_assumed_plaintext_is_counted(cells):
    """Words stay passwords, and so does a short hash form among passwords of the same generator."""
    rows = [f"user{number}@example.org,{each}" for number, each in enumerate(cells)]
    content = "\n".join(["Email,Password", *rows, "jo@example.org,{PLAIN}stated"]).encode()
    table = csv_file.parse(content)
    assert [each.password for each in table.entries] == [*cells, "stated"]
    [warning] = table.list_warnings("remedy")
    assert warning.startswith(f"{len(cells)} passwords have no scheme")
    assert not csv_file.parse(content, default_scheme="PLAIN").list_warnings("remedy")


@pytest.mark.parametrize(
    ("scheme", "cell", "password", "is_plaintext"),
    [
        ("PLAIN", HASH[6:], HASH[6:], True),
        ("PLAIN", "ab01FAX.bQRSU", "ab01FAX.bQRSU", True),
        ("PLAIN", HASH, HASH, False),
        ("PLAIN", "n/a", "", False),
        ("PLAIN", "$6$salt$cut", "", False),
        ("SSHA", HASH[6:], HASH, False),
        ("SSHA", "a remark", "{SSHA}a remark", False),
        ("SSHA", "{PLAIN}secret", "secret", True),
    ],
)
def test_the_stated_scheme_replaces_the_assumption(scheme, cell, password, is_plaintext):
    """A cell's own scheme takes precedence, and a placeholder still sets no password."""
    content = f"Email,Password\njo@example.org,{cell}".encode()
    [entry] = csv_file.parse(content, default_scheme=scheme).entries
    assert (entry.password, entry.is_plaintext) == (password, is_plaintext)


@pytest.mark.parametrize(
    ("heading", "cell", "kind"),
    [
        ("kind", "location", "RESOURCE"),
        ("kind", "thing", "RESOURCE"),
        ("kind", "group", "GROUP"),
        ("RecipientTypeDetails", "UserMailbox", "PERSON"),
        ("RecipientTypeDetails", "EquipmentMailbox", "RESOURCE"),
        ("RecipientTypeDetails", "DiscoveryMailbox", "SYSTEM"),
        ("RecipientTypeDetails", "MailContact", "CONTACT"),
        ("RecipientType", "MailUniversalDistributionGroup", "GROUP"),
        ("Recipient Type", "Shared", "SHARED"),
        ("userType", "Guest", "GUEST"),
        ("userPrincipalName", "jo_example.org#EXT#@tenant.example", "GUEST"),
        ("Is Deleted", "True", "DELETED"),
        ("Type", "Group leader", "PERSON"),
    ],
)
def test_the_kind_of_a_recipient(heading, cell, kind):
    """Each server has its own column and words for it."""
    entry = parse_last(f"mail,{heading}\njo@example.org,{cell}")
    assert (entry.kind.name, entry.error) == (kind, "")


def test_the_restrictions_of_a_server_are_not_dropped():
    """The columns are those of iRedMail, mailcow and Exchange."""

    def parse(headings, cells):
        return parse_last(f"username,password,{headings}\njo@example.org,{HASH},{cells}")

    assert "allow_nets" in parse("allow_nets", "192.0.2.1").error
    assert parse("enableimap,enablesmtp", "0,0").disabled
    assert parse("enableimap,enablesmtp", "0,1").notices
    assert parse("storagenode,quota", "vmail1,1048576").max_bytes == 2**40
    assert not parse("authsource", "keycloak").password
    assert "unknown" in parse("RecipientTypeDetails", "NewMailbox").error


def test_a_street_is_no_mail_address():
    """Microsoft's template for new users has both columns."""
    assert parse_last("Username,Address\njo@example.org,1 Main Street").user == "jo@example.org"
    assert parse_last("Username,Address\njash,jo@example.org").user == "jo@example.org"


@pytest.mark.parametrize("separator", ["+", ";", " ", ", "])
def test_proxy_addresses_are_split(separator):
    """Only those for SMTP count."""
    listed = ("X500:/o=A B/cn=j", "smtp:J+1@example.org", "SMTP:jo@example.org", "SIP:s@a.test")
    entry = parse_last(f'UPN,Proxy addresses\njo@a.test,"{separator.join(listed)}"')
    assert entry.user == "jo@example.org"
    assert entry.secondary_addresses == ["j+1@example.org"]
    assert not entry.notices


def test_a_damaged_row_of_modoboa_is_rejected():
    """It must not pass for a title or for another kind of row."""
    content = "account;a@example.org;x\naccount;b@example.org;;;;True;SimpleUsers;b@example.org\n"
    assert read(content) == [
        "the row has no address",
        ("b@example.org", "", "", False, None, False),
    ]


def test_what_is_left_out_or_guessed_is_reported():
    """A password is not guessed, because nobody could check it in the preview."""
    content = "boss@example.org\nEmail,Password,Desk\njo@example.org,Müller-99,7\n".encode("cp1252")
    notices = [each.why for each in csv_file.parse(content).notices]
    assert ["above" in notices[0], "Desk" in notices[1], "1252" in notices[2]] == [True] * 3
    assert read(content) == ["the password is not ASCII, so the file must be saved in UTF-8"]


@pytest.mark.parametrize(
    "content",
    [
        "",
        f"# user,password\nmail:{HASH}\n",
        "jo:ab01FAX.bQRSU:::Jo,email,name,:::\n",
        "jo:ab01FAX.bQRSU\nmail:ab01FAX.bQRSU\na@example.org, stray\n",
        f"jo@example.org,ann@example.org:{HASH}\n",
        "mail|ab01FAX.bQRSU\n",
        "jo@example.org|{PLAIN}a,email,b\n",
        f"jo:{HASH}\nuser\n",
    ],
)
def test_a_passwd_file_is_no_csv_file(content):
    """Its comments, user names and passwords can resemble a header."""
    assert csv_file.parse(content.encode()) is None

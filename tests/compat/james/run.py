"""Runs the ACL and sharing scripts of Apache James: python -m tests.compat.james.run CHECKOUT.

The run fails if a command fails without a reason in failures.py.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path

from tests.compat.dovecot.normalize import Facts, RightsNormalizer
from tests.compat.dovecot.protocol import Response, StrictImapClient
from tests.compat.james.cases import SUITES, USER, JamesCase, read_cases
from tests.compat.james.failures import find_reason
from tests.compat.james.scripts import Exchange, parse_script

import imap_gateway
from imap_client import connect_client
from mailraft.client import AsyncClient
from mailraft.gateway.imap import ImapSettings

# Some of these names are only grantees, which must exist in mailraft.
ACCOUNTS = (USER, "boby", "diana", "bob", "benwa", "r")
_MESSAGE = b"Subject: test\r\n\r\ntext\r\n"
# Such a response is also a failure if the script does not expect it.
_EXHAUSTIVE = ("LIST", "LSUB", "ACL", "MYRIGHTS", "STATUS", "EXPUNGE")

Results = list[tuple[Exchange, list[str]]]  # Each exchange is paired with its differences.


async def _prepare(port: int, case: JamesCase) -> None:
    for (owner, path), messages in case.mailboxes.items():
        async with connect_client(port, owner) as imap:
            if path != "INBOX":
                await imap.ok(f"CREATE {path}")
            if items := [f"({flags}) {{}}" for flags in messages]:
                await imap.ok(f"APPEND {path} {' '.join(items)}", *[_MESSAGE] * len(items))
    for (owner, path), rights in case.rights.items():
        if owner != USER:  # The rights of an owner cannot be changed.
            async with connect_client(port, owner) as imap:
                await imap.ok(f"SETACL {path} {USER} {rights}")


def _extract_facts(response: Response) -> Facts:
    facts = RightsNormalizer().extract_facts(response)
    if not any(each[1:] == ["EXISTS"] for each in response.data):
        del facts["EXISTS",]
    return facts


def _compare(exchange: Exchange, response: Response) -> list[str]:
    """Describe each fact in which a response differs from the expected one."""
    if response.status != exchange.expected.status:
        return [f"{response.status} {response.code} instead of {exchange.expected.status}"]
    actual, expected = _extract_facts(response), _extract_facts(exchange.expected)
    return [
        f"{key}: {actual.get(key)} instead of {expected.get(key)}"
        for key in expected | actual
        if actual.get(key) != expected.get(key) and (key in expected or key[0] in _EXHAUSTIVE)
    ]


async def _run_cases(directory: Path, cases: list[JamesCase]) -> dict[str, Results]:
    """Run each script on new accounts, and return the results by the name of the script."""
    settings, results = ImapSettings(plain_login=True, default_mailboxes=False), {}
    async with (
        imap_gateway.run_single_node(directory) as node,
        imap_gateway.run_gateway(node, settings) as port,
        AsyncClient(node, insecure=True) as mail,
    ):
        for case in cases:
            await asyncio.gather(*map(mail.create_account, ACCOUNTS))
            await _prepare(port, case)
            with closing(await StrictImapClient.log_in(port, USER, imap_gateway.PASSWORD)) as imap:
                results[case.script.stem] = [
                    (each, _compare(each, await imap.execute(each.command)))
                    for each in parse_script(case.script.read_text("utf-8"))
                ]
            await asyncio.gather(*(mail.delete_account(each, force=True) for each in ACCOUNTS))
    return results


def _print_report(scripts: dict[str, Results], verbose: bool) -> int:
    counts: Counter[str] = Counter()
    failures: dict[str, list[str]] = defaultdict(list)
    for script, results in scripts.items():
        failed = [each for each in results if each[1]]
        counts.update(commands=len(results), passed=len(results) - len(failed), scripts=not failed)
        for exchange, differences in failed:
            place = f"{script} {exchange.tag}"
            reason = find_reason(place)
            failures[reason].append(place)
            if verbose or not reason:
                print(f"{place} {exchange.command.splitlines()[0]}", *differences, sep="\n  ")
    faults = failures.pop("", [])
    for reason, places in failures.items():
        print(f"{len(places)} failed: {reason}\n  {', '.join(places)}")
    print(
        f"{counts['scripts']} of {len(scripts)} scripts and {counts['passed']} of "
        f"{counts['commands']} commands passed; {len(faults)} failures have no known reason"
    )
    return 1 if faults else 0


def main() -> int:
    """Run all scripts, and print the counts and the reason for each failure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of apache/james-project")
    parser.add_argument("--verbose", action="store_true", help="also show the known differences")
    options = parser.parse_args()
    cases = read_cases(options.checkout)
    if not cases:
        parser.error(f"there are no ACL suites in {options.checkout / SUITES}")
    with tempfile.TemporaryDirectory(prefix="imap-james-") as directory:
        return _print_report(asyncio.run(_run_cases(Path(directory), cases)), options.verbose)


if __name__ == "__main__":
    sys.exit(main())

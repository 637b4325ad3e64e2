"""Sends numbered messages to alice as another mail server would, until the file `stop` exists.

This program runs on a test machine, and its arguments are the MX hosts. It prints a line with the
number, the host and the SMTP reply code of each attempt. The code is 0 if there was no reply.
"""

import itertools
import smtplib
import sys
import time
from contextlib import closing
from pathlib import Path


def send(host: str, number: int) -> int:
    """Offer one message to a host, and return the reply code."""
    recipient = "alice@example.org"
    message = f"Subject: steady {number}\r\n\r\nThis is message {number}.\r\n"
    try:
        with closing(smtplib.SMTP(host, local_hostname="elsewhere.example", timeout=30)) as smtp:
            smtp.sendmail("sender@elsewhere.example", recipient, message)
    except smtplib.SMTPRecipientsRefused as error:
        return error.recipients[recipient][0]
    except smtplib.SMTPResponseException as error:
        return error.smtp_code
    except OSError:
        return 0
    return 250


def main(hosts: list[str]) -> None:
    """Use the hosts in turn, and offer a message to the next host if one does not accept it."""
    number = 1
    for host in itertools.cycle(hosts):
        if Path("stop").exists():
            return
        code = send(host, number)
        print(number, host, code, flush=True)
        if code == 250:
            number += 1
        time.sleep(0.3)


if __name__ == "__main__":
    main(sys.argv[1:])

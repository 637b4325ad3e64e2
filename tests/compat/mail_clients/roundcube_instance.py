"""Runs Debian's Roundcube in PHP's built-in web server."""

import os
import shutil
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from mailraft.cluster.local import ports

WEB_ROOT = Path("/var/lib/roundcube/public_html")
DEFAULTS = Path("/etc/roundcube/defaults.inc.php")
CONFIGURATION = """<?php
$config = [];
$config['db_dsnw'] = 'sqlite:///{folder}/roundcube.db?mode=0600';
$config['imap_host'] = '127.0.0.1:{imap_port}';
$config['des_key'] = 'only-used-in-this-test-0';
$config['log_dir'] = $config['temp_dir'] = '{folder}';
$config['plugins'] = [];
$config['enable_spellcheck'] = false;
"""


@contextmanager
def roundcube(directory, imap_port, settings=""):
    """Serve Roundcube on loopback, and yield its port. `settings` holds further PHP lines."""
    directory.mkdir()
    shutil.copy(DEFAULTS, directory)
    (directory / "config.inc.php").write_text(
        CONFIGURATION.format(folder=directory, imap_port=imap_port) + settings
    )
    [port] = ports.choose(1)
    command = ["php", "-S", f"127.0.0.1:{port}", "-t", WEB_ROOT]
    environment = {**os.environ, "ROUNDCUBE_CONFIG_DIR": str(directory)}
    with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as server:
        try:
            for _ in range(300):
                with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.1)
            yield port
        finally:
            server.terminate()

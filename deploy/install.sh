#!/bin/sh
# Installs mailraft into a new virtual environment, with the versions in requirements.lock.
# Usage: deploy/install.sh DIRECTORY [EXTRA...]
# The default extras are "node cli". "router cli" omits RocksDB and Raft.
#
# The units run /opt/mailraft, which an upgrade points to another release. It must therefore be a
# symbolic link: `ln -sfn` on a directory succeeds and leaves the old release in use.
set -eu
[ $# -ge 1 ] || { echo "usage: deploy/install.sh DIRECTORY [EXTRA...]" >&2; exit 2; }
folder=${1%/}
shift
[ $# -ge 1 ] || set -- node cli
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

create_link=
link=$(dirname "$folder")/mailraft
if [ -L "$folder" ]; then
    echo "error: $folder is a link to an installed release; install into $folder-VERSION" >&2
    exit 2
fi
if [ "${folder##*/}" = mailraft ] && [ ! -e "$folder" ]; then
    folder=$link-$(sed -n 's/^version = "\(.*\)"$/\1/p' pyproject.toml)
    create_link=yes
elif [ "${folder##*/}" != mailraft ] && [ ! -L "$link" ] && [ -f "$link/pyvenv.cfg" ]; then
    case ${folder##*/} in mailraft-*)
        mv -T "$link" "$link-previous"
        ln -sT mailraft-previous "$link"
        echo "moved the installed release to $link-previous; $link is now a link to it"
    esac
fi

"${PYTHON:-python3}" -m venv "$folder"
pip() { "$folder/bin/python" -m pip --quiet --disable-pip-version-check "$@"; }
"$folder/bin/python" tools/lock_entries.py setuptools wheel > "$work/build.txt"
"$folder/bin/python" tools/lock_entries.py --extras "$@" > "$work/runtime.txt"
pip install --require-hashes --no-deps --only-binary :all: -r "$work/build.txt"
# One dependency is source only: it is built with the locked setuptools.
pip install --require-hashes --no-deps --no-build-isolation -r "$work/runtime.txt"
rm -rf build/lib* build/bdist.* # Stale build output would end up in the wheel.
pip wheel --no-deps --no-build-isolation --wheel-dir "$work" .
pip install --no-deps "$work"/mailraft-*.whl
"$folder/bin/mailraft" version
if [ -n "$create_link" ]; then
    ln -sT "${folder##*/}" "$link"
fi

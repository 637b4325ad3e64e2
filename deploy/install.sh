#!/bin/sh
# Installs mailraft into a new virtual environment, with the versions in requirements.lock.
# Usage: deploy/install.sh DIRECTORY [EXTRA...]
# The default extras are "node cli". "router cli" omits RocksDB and Raft. PYTHON selects the
# interpreter (docs/install-by-hand.md#python). An environment of another Python is built again,
# with the extras that it had.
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

fail() { echo "error: $*" >&2; exit 2; }
[ -n "$folder" ] || fail "name a directory for the program, such as /opt/mailraft"
# After a change of Python, the environment has no package directory for the new version.
works() {
    "$folder/bin/python" -I -c \
        'import os, sysconfig; os.stat(sysconfig.get_path("purelib"))' 2>/dev/null
}
find_interpreter() { "$1" -I -c 'import os, sys; print(os.path.realpath(sys._base_executable))'; }

create_link=
link=$(dirname "$folder")/mailraft
if [ -L "$folder" ]; then
    fail "$folder is a link to an installed release; install into $folder-VERSION"
fi
if [ "${folder##*/}" = mailraft ] && [ ! -e "$folder" ]; then
    folder=$link-$(sed -n 's/^version = "\(.*\)"$/\1/p' pyproject.toml)
    create_link=yes
fi

. cluster/setup/installer/find_python.sh
# The units run a program below /opt. Any other environment may use a Python in a home directory.
case $(realpath -ms "$folder") in
    /opt/*) users=services ;;
    *) users=caller ;;
esac
current=
if works; then
    current=$folder/bin/python
fi
python=$(find_python "3.14 or newer" $users "$current" $PYTHON_CANDIDATES python3)

if [ -f "$folder/extras.txt" ]; then
    set -- $(printf '%s\n' "$@" | sort -u - "$folder/extras.txt")
fi
# An unknown extra must be refused before anything is moved or deleted.
"$python" tools/lock_entries.py --extras "$@" > "$work/runtime.txt"
if grep -q '^rocksdict==' "$work/runtime.txt"; then
    # RocksDB, which a storage node needs, has no wheel for a later version.
    python=$(find_python 3.14 $users "$python" $PYTHON_CANDIDATES)
fi
"$python" tools/lock_entries.py setuptools wheel > "$work/build.txt"

if [ ! -L "$link" ] && [ -f "$link/pyvenv.cfg" ]; then
    case ${folder##*/} in mailraft-*)
        mv -T "$link" "$link-previous"
        ln -sT mailraft-previous "$link"
        echo "moved the installed release to $link-previous; $link is now a link to it"
    esac
fi
if [ -f "$folder/pyvenv.cfg" ]; then
    if ! works || [ "$(find_interpreter "$folder/bin/python")" != "$python" ]; then
        # The venv module would keep the links to the previous interpreter.
        echo "building $folder again, because it belongs to another Python"
        rm -rf "$folder"/bin/python* "$folder"/lib/python*
    fi
fi
"$python" -m venv "$folder"
pip() { "$folder/bin/python" -m pip --quiet --disable-pip-version-check "$@"; }
pip install --require-hashes --no-deps --only-binary :all: -r "$work/build.txt"
# Some dependencies are source only: they are built with the locked setuptools.
pip install --require-hashes --no-deps --no-build-isolation -r "$work/runtime.txt"
rm -rf build/lib* build/bdist.* # Stale build output would end up in the wheel.
pip wheel --no-deps --no-build-isolation --wheel-dir "$work" .
pip install --no-deps --force-reinstall "$work"/mailraft-*.whl
"$folder/bin/python" -I cluster/setup/installer/python_guard.py "$folder/bin/mailraft" "$PWD" \
    deploy/install.sh "$(cd "$folder" && pwd)" "$@"
printf '%s\n' "$@" > "$folder/extras.txt"
"$folder/bin/python" -I cluster/setup/installer/native_libraries.py \
    $(sed -n 's/==.*//p' "$work/runtime.txt")
"$folder/bin/mailraft" version
if [ -n "$create_link" ]; then
    ln -sT "${folder##*/}" "$link"
fi

#!/bin/sh
# Makes the given targets as on a new workstation: with the newest supported Python, as an ordinary
# user, and without a compiler. NEWEST_PYTHON may name an interpreter that every user can run.
set -eu
version=$(PYTHONPATH=tools .venv/bin/python -c 'from check_python import REQUIRED; print(*REQUIRED, sep=".")')
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/bin" "$work/home"

python=${NEWEST_PYTHON:-/usr/bin/python$version}
if [ ! -x "$python" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "Python $version is required: set NEWEST_PYTHON, or put micromamba on PATH" >&2
        exit 1
    fi
    timeout 300 micromamba create -q -y -p "$work/python" -c conda-forge "python=$version"
    python=$work/python/bin/python$version
fi

# The copy includes the changes that are not committed yet.
git clone --quiet --no-hardlinks . "$work/checkout"
git diff --binary HEAD | git -C "$work/checkout" apply --allow-empty
git ls-files -z --others --exclude-standard | xargs -0 -r cp --parents -t "$work/checkout"

ln -s /usr/bin/* "$work/bin"
(cd "$work/bin" && rm -f -- cc c++ ./*gcc* ./*g++* clang*)

as_user=
if [ "$(id -u)" -eq 0 ]; then
    chmod 755 "$work"
    chown -R nobody "$work/checkout" "$work/home"
    as_user="setpriv --reuid=nobody --regid=$(id -g nobody) --clear-groups env USER=nobody LOGNAME=nobody"
fi
cd "$work/checkout"
# The tests that need root or a compiler are expected to skip themselves.
unset FORBID_SKIPPED_TESTS WEED CC CXX
$as_user env HOME="$work/home" PATH="$work/bin" make --keep-going "$@" PYTHON="$python"

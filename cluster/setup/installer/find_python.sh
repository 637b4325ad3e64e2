# Finds the interpreter for mailraft. Each bundle contains these functions, and deploy/install.sh
# reads them.
PYTHON_CANDIDATES="python3.14 /usr/local/bin/python3.14 /usr/bin/python3.14"

# check_python COMMAND VERSIONS USERS
# Prints the real path of a usable interpreter. Otherwise, it prints the obstacle and fails.
check_python() {
    # Any version of Python 3 must be able to parse this program, so that it can be refused.
    "$1" -I -c '
import importlib, os, stat, sys

def refuse(obstacle):
    print(obstacle)
    sys.exit(1)

versions, users = sys.argv[-2:]
version = tuple(sys.version_info[:2])
if version < (3, 14) or (versions == "3.14" and version != (3, 14)):
    refuse("is Python %d.%d" % version)
if sys.implementation.name != "cpython" or "t" in sys.abiflags:
    refuse("is a free-threaded build or not CPython, so the wheels do not fit it")
for module in ("ctypes", "sqlite3", "ssl", "zlib", "venv", "ensurepip"):
    try:
        importlib.import_module(module)
    except ImportError:
        refuse("lacks the module " + module)

# The command may belong to the very virtual environment that is about to be replaced.
interpreter = os.path.realpath(sys._base_executable)
if users == "services":
    modules = [getattr(each, "__file__", None) for each in list(sys.modules.values())]
    with open("/proc/self/maps") as maps:
        libraries = [line[line.index("/"):-1] for line in maps if ".so" in line]
    # The packages of a virtual environment are not a part of its interpreter.
    files = [each for each in modules + libraries if each and "site-packages" not in each]
    for path in [interpreter] + files:
        path = os.path.realpath(path)
        # The units set ProtectHome and PrivateTmp.
        for hidden in ("/root/", "/home/", "/run/user/", "/tmp/", "/var/tmp/"):
            if path.startswith(hidden):
                refuse("has files below %s, which the services cannot see" % hidden[:-1])
        needed = stat.S_IROTH | (stat.S_IXOTH if path == interpreter else 0)
        while path != "/":
            if os.stat(path).st_mode & needed != needed:
                refuse("cannot be run by the services, because other users cannot read " + path)
            path = os.path.dirname(path)
            needed = stat.S_IXOTH
print(interpreter)
' "$2" "$3" 2>/dev/null </dev/null
}

# find_python VERSIONS USERS CANDIDATE...
# Prints the real path of the first usable candidate, or fails with status 2. VERSIONS is "3.14" or
# "3.14 or newer". USERS is "services" if the systemd units must be able to run the interpreter, and
# otherwise "caller". The variable PYTHON replaces the candidates.
find_python() (
    versions=$1
    users=$2
    shift 2
    [ -z "${PYTHON:-}" ] || set -- "$PYTHON"
    obstacles=
    for candidate in "$@"; do
        candidate=$(command -v "$candidate") || continue
        if result=$(check_python "$candidate" "$versions" "$users") && [ -n "$result" ]; then
            printf '%s\n' "$result"
            exit 0
        fi
        case $obstacles in *" $candidate "*) continue ;; esac
        obstacles="${obstacles:+$obstacles;} $candidate ${result:-does not run as Python}"
    done
    missing=" ${PYTHON:-python3.14} was not found"
    echo "error: mailraft needs Python $versions, but${obstacles:-$missing}" >&2
    echo "hint: install Python 3.14 for all users as docs/install-by-hand.md#python describes," \
        "or name such an interpreter in the variable PYTHON" >&2
    exit 2
)

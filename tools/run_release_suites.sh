#!/bin/sh
# Run the suites of `make test-release`, except those that have already passed on this commit.
# Each argument is a make target, followed by its variables after commas.
# Results and logs are kept in build/test-release/COMMIT. Delete a result to repeat its suite.
set -eu

describe_tree() {
    echo "$(git rev-parse --short=12 HEAD)$([ -z "$(git status --porcelain)" ] || echo -dirty)"
}

print_table() {
    echo "==> the results and logs are in $directory"
    for argument in "$@"; do
        suite=${argument%%,*}
        cat "$directory/$suite.result" 2>/dev/null || printf '%16s  %s\n' "not run" "$suite"
    done | tee "$directory/summary.txt"
}

git rev-parse HEAD >/dev/null
tree=$(describe_tree)
directory=build/test-release/$tree
case $tree in *-dirty)
    echo "The tree is modified, so no earlier result counts."
    rm -rf "$directory"
esac
mkdir -p "$directory"
trap 'print_table "$@"' EXIT
trap 'exit 130' HUP INT TERM

status=0
for argument in "$@"; do
    suite=${argument%%,*}
    if grep -qs ' passed ' "$directory/$suite.result"; then continue; fi
    words=$(echo "$argument" | tr , ' ') log=$directory/$suite.log
    # A failure that does not recur must still be explained, so its log is kept.
    if [ -e "$log" ]; then cat "$log" >>"$directory/$suite.earlier.log"; fi
    echo "==> make $words (log: $log)" | tee "$log"
    started=$(date +%s) result=passed
    ${MAKE:-make} $words >>"$log" 2>&1 || { result=FAILED status=1; tail -n 20 "$log"; }
    if [ "$(describe_tree)" != "$tree" ]; then
        echo "The tree changed while $suite was running, so its result is not recorded." >&2
        exit 2
    fi
    printf '%6d s  %s  %s\n' $(($(date +%s) - started)) $result "$suite" | tee "$directory/$suite.result"
done
exit $status

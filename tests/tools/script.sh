# shellcheck shell=bash
# Begins a script: source script.sh MIN_ARGUMENTS "$@"
#
# For --help, or with fewer arguments, it prints the comment at the top of that script and exits.

print_usage() {
    local line
    while IFS= read -r line && [[ $line == '#'* ]]; do
        [[ $line == '#!'* ]] || printf '%s\n' "${line:2}"
    done <"$0"
}

# Ends a suite for which this machine lacks something. `make release-check` reports the reason.
cannot_run() {
    echo "$1" >&2
    exit 77
}

if [[ ${2:-} == --help || ${2:-} == -h ]]; then
    print_usage
    exit 0
elif (($# <= $1)); then
    print_usage >&2
    exit 2
fi

# shellcheck shell=bash
# Keeps directories between runs of CI.
#
#   ROOT/lock             held by the run that uses the cache
#   ROOT/NAME-KEY/        an entry; the key is a hash of the versions that its content depends on
#   ROOT/NAME-KEY.seal    the mode and checksum of each file, as the last run left them
#
# An entry that differs from its seal is emptied. Damage or a killed run thus costs time, and fails nothing.

# An entry that no run has opened for so many days is removed.
CACHE_DAYS=7

# Takes the cache at ROOT, or at FALLBACK if that is in use or not writable. Sets cache_root: cache_lock ROOT FALLBACK
cache_lock() {
    for cache_root in "$@"; do
        if mkdir -p "$cache_root" && exec {cache_fd}>>"$cache_root/lock" && flock --nonblock "$cache_fd"; then
            cache_root=$(realpath "$cache_root")
            return
        fi
        echo "cache: $cache_root is in use or not writable"
    done
    return 1
}

# Drops the lock in a subshell, so that no process that outlives the run inherits it.
cache_unlock() {
    exec {cache_fd}>&-
}

# Exports a variable with the path of an entry. Reads the versions from stdin: cache_open VARIABLE NAME
cache_open() {
    local entry
    entry=$cache_root/$2-$(sha256sum | cut -c 1-16)

    if [[ ! -e $entry ]]; then
        # It may be a dangling link.
        rm -f "$entry"
        echo "cache: $2 is empty"
    elif cache_inventory "$entry" | cmp --silent - "$entry.seal"; then
        echo "cache: $2 is intact"
    else
        echo "cache: $2 is damaged, and is emptied"
        find "$entry" -type d ! -perm -u=rwx -exec chmod u+rwx {} \;
        rm -rf "$entry"
    fi
    mkdir -p "$entry"
    touch "$entry"

    find "$cache_root" -maxdepth 1 -name "$2-????????????????" -mtime "+$CACHE_DAYS" -exec rm -rf {} {}.seal \;
    export "$1=$entry"
}

# Records the content of an entry, which no process may change any more: cache_seal ENTRY
cache_seal() {
    rm -rf "$1.seal"
    cache_inventory "$1" >"$1.seal"
}

cache_inventory() (
    cd "$1" 2>/dev/null || exit
    {
        find . -printf '%y %m %p %l\n'
        find . -type f -exec cksum {} +
    } | LC_ALL=C sort
)

#!/usr/bin/env bash
# Prints the addresses below app/services/, and again whenever they change.
#
# usage: discover.sh
source "$(dirname "$0")/kv.sh"

query='since=0' pages='' services=''
while true; do
    kv "app/services/?prefix&$query" --max-time 35
    if [[ $status == 410 ]]; then
        query='since=0' pages=''
        continue
    fi
    pages+=$(<"$body")
    if next=$(jq -er .next "$body"); then
        query="after=$next"
        continue
    fi
    found=$(jq -cs '[.[].items[]] | from_entries' <<<"$pages")
    [[ $found == "$services" ]] || echo "$found"
    query="since=$revision&wait=30s" pages='' services=$found
done

#!/usr/bin/env bash
# Competes for the key app/leader, and works while it leads.
#
# usage: elect.sh NAME
source "$(dirname "$0")/kv.sh"

while true; do
    kv 'app/leader?ttl=15s' -X PUT --data-raw "$1" -H 'If-None-Match: *'
    fence=$revision
    while [[ $status != 412 ]]; do
        echo "leading with fence $fence" # Do one short step of the work here.
        sleep 3
        kv 'app/leader?ttl=15s' -X PUT --data-raw "$1" -H "If-Match: \"$revision\""
    done

    echo following
    revision=0
    while [[ $status != 404 ]]; do
        kv "app/leader?since=$revision&wait=30s" --max-time 35
    done
done

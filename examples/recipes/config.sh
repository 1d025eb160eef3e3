#!/usr/bin/env bash
# Copies the key app/config to the file app.conf, and again whenever it changes.
#
# usage: config.sh
source "$(dirname "$0")/kv.sh"

query=stale
while true; do
    kv "app/config?$query" --max-time 35
    query="since=$revision&wait=30s"
    if [[ $status == 200 ]] && ! cmp -s "$body" app.conf; then
        cp "$body" app.conf.new && mv app.conf.new app.conf
        echo "loaded $(<app.conf)"
    fi
done

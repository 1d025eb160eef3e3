#!/usr/bin/env bash
# Keeps an address in the key app/services/NAME, which expires 15 s after this script ends.
#
# usage: register.sh NAME ADDRESS
source "$(dirname "$0")/kv.sh"

key=app/services/$(jq -rn --arg name "$1" '$name | @uri')
while true; do
    kv "$key?ttl=15s" -X PUT --data-raw "$2"
    while sleep 3; do
        kv "$key?renew"
        [[ $status == 200 && $(<"$body") == "$2" ]] || break
    done
done

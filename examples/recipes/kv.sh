# shellcheck shell=bash
# Calls a cluster over HTTP, and repeats a failed request at the next member. docs/recipes.md says when that is safe.
#
# MEMBERS has the members' URLs, separated by spaces. With access control, LOGIN is NAME:PASSWORD.
# The recipes in bash need curl 7.84 and jq.
read -ra members <<<"${MEMBERS:?}"
body=$(mktemp)
trap 'rm -f "$body"' EXIT

# Sets status and revision, and writes the response to the file $body: kv TARGET [CURL_OPTION...]
kv() {
    while true; do
        answer=$(curl -sS -u "${LOGIN:-:}" --connect-timeout 3 --max-time 3 -o "$body" \
            -w '%{http_code} %header{mokv-revision} %header{etag}' "${members[0]}/kv/$1" "${@:2}") || answer=failed
        # shellcheck disable=SC2034 # The caller reads the revision.
        read -r status revision _ <<<"${answer//\"/}"
        case $status in
        2?? | 404 | 409 | 410 | 412) return ;;
        5?? | 429) cat "$body" >&2 ;;
        failed) ;;
        *) cat "$body" >&2 && exit 1 ;;
        esac

        # The cluster may have gone back to older data, so a repeated wait asks for the present state.
        if [[ $1 =~ (.*since=)[0-9]*(.*) ]]; then
            set -- "${BASH_REMATCH[1]}0${BASH_REMATCH[2]}" "${@:2}"
        fi
        members=("${members[@]:1}" "${members[0]}")
        sleep 0.2
    done
}

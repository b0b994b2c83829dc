#!/bin/bash
# Runs beside each metadata node and keeps an admin credential valid for `kubectl exec ... dfsctl`. In the first pod, it also
# keeps a valid join token in the Secret of each role: a token that is missing, revoked or from an old authority is replaced.
set -uo pipefail
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/secrets.sh"

# Pods join whenever they start, so the tokens must outlive any outage. `dfsctl token remove` rotates them.
token_ttl=3650d
check_interval_s=30
retry_interval_s=2
exit_denied=10

issue_credential() { dfsctl credential issue --role admin --name "$POD_NAME-admin" --out "$DFS_CREDENTIALS"; }

# publish_token ROLE AUTHORITY TOKEN_LIST TOKEN_OPTION...
publish_token() {
    local role=$1 authority=$2 token_list=$3 origin id created
    origin=$(secret_value "$role" origin) || return
    id=${origin%% *}
    if [ "$origin" = "$id $authority" ] && grep -q "^$id .* valid " <<<"$token_list"; then
        return
    fi
    # Without write access, every retry would leave a valid token behind.
    patch_secret "$role" <<<'{}' || return
    created=$(dfsctl token create "${@:4}" --ttl $token_ttl --json) || return
    id=$(json_string id <<<"$created")
    printf '{"stringData": {"token": "%s", "origin": "%s"}}' "$(json_string token <<<"$created")" "$id $authority" |
        patch_secret "$role" || return
    echo "stored the token $id in the Secret $SECRET_PREFIX-$role-token"
}

patch_secret() {
    secret_request "$1" --request PATCH --header 'Content-Type: application/merge-patch+json' --data-binary @- >/dev/null
}

reconcile() {
    local token_list authority role
    [ -e "$DFS_CREDENTIALS" ] || issue_credential || return
    # The last authority is the newest, which tokens name. Every command also renews the certificate when it is due.
    authority=$(dfsctl ca status --json --deadline 10s | json_string fingerprint) || {
        [ $? != $exit_denied ] || issue_credential
        return 1
    }
    [ "$POD_NAME" = "$FIRST_POD_NAME" ] || return 0
    rm -f /var/lib/dfs/creating && sync /var/lib/dfs || return
    token_list=$(dfsctl token list) || return
    for role in meta storage admin s3; do
        publish_token $role "$authority" "$token_list" --role $role || return
    done
    publish_token node "$authority" "$token_list" --role client --path "$CSI_ROOT/records" --ro
}

trap exit TERM
while true; do
    if reconcile; then interval_s=$check_interval_s; else interval_s=$retry_interval_s; fi
    # Unlike a foreground command, `wait` is interrupted by the signal.
    sleep $interval_s &
    wait $!
done

# shellcheck shell=bash
# Access to the Secrets that hold the join tokens, through the Kubernetes API. To be sourced.

# secret_request ROLE [CURL_OPTION...]: sends a request for the Secret of ROLE and prints the response.
secret_request() {
    local account=/run/dfs/service-account host=$KUBERNETES_SERVICE_HOST
    [[ $host != *:* ]] || host="[$host]"
    curl --silent --show-error --fail --max-time 10 --cacert $account/ca.crt \
        --header @<(printf 'Authorization: Bearer %s\n' "$(<$account/token)") "${@:2}" \
        "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$POD_NAMESPACE/secrets/$SECRET_PREFIX-$1-token"
}

# json_string KEY: prints the last value of KEY in each line of JSON on standard input. The value must have no escapes.
json_string() { sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p"; }

# secret_value ROLE KEY: prints a value of the Secret, or nothing if it has none. Fails if the Secret cannot be read.
secret_value() { secret_request "$1" | json_string "$2" | base64 --decode; }

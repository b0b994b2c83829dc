#!/bin/bash
# usage: join.sh FILE NAME
#
# Exchanges the pod's join token for credentials in FILE, and retries until the cluster responds. If FILE exists, its key is
# kept and its certificate is renewed, so a node can return after its certificate has expired.
set -euo pipefail

# The token is read for every attempt, because the kubelet updates the file when the token is replaced.
until dfsctl join - --name "${2:0:64}" --credentials "$1" --deadline 10s </run/dfs/join/token; do
    # A pod must be able to start during an outage. Certificates last 30 days and are renewed after 10.
    if [ -e "$1" ] && [ -n "$(find "$1" -mtime -15)" ]; then
        echo "continuing with the existing credentials"
        exit 0
    fi
    sleep 1
done

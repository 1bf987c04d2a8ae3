#!/bin/bash
# Usage: with-ray.sh COMMAND...
# Starts a Ray cluster on the nodes of the job, then runs COMMAND on the first node. Trainyard stops Ray when the job ends.
set -euo pipefail

# Without a token, anyone who can reach the nodes could run code in the cluster.
RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex())')
export RAY_AUTH_TOKEN RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0

# Port 0 selects a free port.
ray start --head --port=0 --node-ip-address="$TRAINYARD_NODE_ADDRESS" --include-dashboard=false
RAY_ADDRESS=$(cat "${RAY_TMPDIR:-${TMPDIR:-/tmp}}/ray/ray_current_cluster")
export RAY_ADDRESS

# The script is sent on stdin, so that the token does not appear in a command line.
IFS=, read -ra nodes <<<"$TRAINYARD_NODES"
for node in "${nodes[@]:1}"; do
  trainyard-run "$node" bash <<END
export RAY_AUTH_TOKEN=$RAY_AUTH_TOKEN RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0
ray start --address=$RAY_ADDRESS --node-ip-address="\$TRAINYARD_NODE_ADDRESS" --temp-dir="\${RAY_TMPDIR:-\${TMPDIR:-/tmp}}/ray"
END
done

"$@"

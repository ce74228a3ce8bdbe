#!/bin/bash
# The container's health check. Passes once initialization is complete and the server is healthy.
set -euo pipefail
# shellcheck source=scripts/packaging/container/settings.sh
. "$(dirname "$0")/settings.sh"

# Process 1 is the server, the entry point or an init program. All of them have the server's flags.
mapfile -d '' command_line </proc/1/cmdline
read_settings "${command_line[@]}"
# shellcheck disable=SC2119
choose_directories
[[ ! -e $progress_file ]] || fail "initialization is not complete"
path=/health
[[ ${settings[http.ping-auth-enabled]} == false ]] || path=/status
request "$path" --fail-with-body || exit 1

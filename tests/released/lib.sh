# shellcheck shell=bash
# Shared by the scripts that record a release. Reads their arguments, BINARY and VERSION, and changes to a
# temporary directory. Needs curl and faketime.
set -euo pipefail
binary=$(realpath "$1") archive=$(realpath "$(dirname "$0")")/$2.tar.gz
[ ! -e "$archive" ] || { echo "$archive already exists" >&2; exit 1; }
work=$(mktemp --directory)
cd "$work"
pids=()
trap 'kill_nodes "${!pids[@]}" 2>/dev/null || true; rm --recursive --force "$work"' EXIT

# The clock is set back ten years, so that a test that depends on the archive's age fails at once and not years
# later.
tidemarkd=(env "LD_PRELOAD=$(faketime -m -f +0 printenv LD_PRELOAD)" FAKETIME=-10y FAKETIME_DONT_FAKE_MONOTONIC=1
    NO_FAKE_STAT=1 TIDEMARK_MONITOR_STORE_ENABLED=false "$binary")

# The nodes dial these addresses again when a test opens the archive, so no test may listen on them.
http() { echo "127.0.77.$1:11086"; }
rpc() { echo "127.0.77.$1:11088"; }

# Starts a node in nodes/NODE. Arguments: the node, and optionally the node to join.
start() {
    TIDEMARK_META_DIR=$work/nodes/$1/meta TIDEMARK_DATA_DIR=$work/nodes/$1/data TIDEMARK_ENGINE_CORES=2 \
        TIDEMARK_HTTP_BIND_ADDRESS=$(http "$1") TIDEMARK_BIND_ADDRESS=$(rpc "$1") TIDEMARK_JOIN=${2:+$(rpc "$2")} \
        "${tidemarkd[@]}" run -config /dev/null >>"log$1" 2>&1 &
    pids[$1]=$!
    wait_until curl --silent --fail --output /dev/null "$(http "$1")/ready"
}
kill_nodes() {
    local node
    for node; do kill -9 "${pids[$node]}"; done
    for node; do wait "${pids[$node]}" 2>/dev/null || true; unset "pids[$node]"; done
}
wait_until() {
    for _ in $(seq 1200); do "$@" && return; sleep 0.1; done
    echo "timed out waiting for: $*" >&2
    exit 1
}
# Runs statements through node 1. Arguments: the database, the statements.
query() { curl --silent --show-error "$(http 1)/query?db=$1" --data-urlencode "q=$2"; }
# Like `query`, but prints nothing, and exits if a statement fails.
execute() {
    local response
    response=$(query "$@")
    case $response in *'"error"'*) echo "$2: $response" >&2; exit 1 ;; esac
}
# Writes the lines of standard input. Arguments: the node, the URL parameters.
write_lines() { curl --silent --show-error --fail-with-body "$(http "$1")/write?$2" --data-binary @-; }
# Writes VERSION.tar.gz. The arguments select the files, as for tar.
pack() { tar --create --sparse --sort name --owner 0 --group 0 "$@" | gzip --best >"$archive"; }

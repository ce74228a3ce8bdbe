# shellcheck shell=bash
# The command of the backup job: takes a backup, and then prunes the snapshots of the same cluster.
# Arguments: the nodes' addresses, the repository, the -keep flags.
#
# Other clusters may use the repository too, such as a copy of the release or the lost cluster that this one
# replaces. `prune` would apply the flags to all of them.
set -euo pipefail
hosts=$1 repository=$2 keep=("${@:3}")

# Prints the ID and the cluster of each snapshot. The image has no JSON parser.
list_snapshots() {
    tidemarkd backup list -json "$repository" |
        awk -F '"' '/^    "/ { field[$2] = $4 } /^  }/ { print field["id"], field["cluster"] }'
}

# Runs a command, and keeps a copy of its output in $log.
logged() { "$@" | (trap '' TERM && tee "$log"); }

back_up_and_prune() {
    local log saved snapshots cluster removable id
    # The shell runs this only once the current tool has released its lock and exited.
    trap 'exit 143' TERM
    log=$(mktemp)
    logged tidemarkd backup -host "$hosts" "$repository"
    saved=$(awk '$1 == "snapshot" && $3 == "saved:" { print $2 }' "$log")
    snapshots=$(list_snapshots)
    cluster=$(sed --quiet "s/^$saved //p" <<<"$snapshots")
    if [[ ! $cluster =~ ^[0-9]+$ ]]; then
        echo "nothing was pruned, because the cluster of the new snapshot is unknown;" \
            "use the chart and the image of the same release" >&2
        exit 1
    fi

    if ! grep --quiet --invert-match " $cluster\$" <<<"$snapshots"; then
        tidemarkd backup prune "${keep[@]}" "$repository"
    else
        echo "the repository has several clusters; of this plan, only the part for cluster $cluster applies"
        # Unlike -snapshot, the dry run fails if a snapshot that stays lacks a file.
        logged tidemarkd backup prune -dry-run "${keep[@]}" "$repository"
        removable=$(sed --quiet --regexp-extended 's/^would remove snapshot ([0-9a-f]+).*/\1/p' "$log")
        for id in $removable; do
            if grep --quiet --line-regexp "$id $cluster" <<<"$snapshots"; then
                tidemarkd backup prune -snapshot "$id" "$repository"
            fi
        done
    fi
    rm "$log"
}

# Kubernetes signals only process 1, so pass the signal on to the job's other processes.
trap 'trap "" TERM; kill 0; wait; exit 143' TERM
back_up_and_prune &
wait $!

#!/bin/bash
# The container's entry point, with the conventions of the influxdb:1.8 image; see docs/containers.md.
# Under the name init-influxdb.sh, it initializes the volume and exits.
# It is also installed as influxd and tidemarkd, so that a custom command gets the same settings and checks.
set -euo pipefail
# Process 1 does not receive signals that it has no handler for.
trap 'exit 143' TERM
trap 'exit 130' INT
here=$(dirname "$(readlink --canonicalize "$0")")
# shellcheck source=scripts/packaging/container/settings.sh
. "$here/settings.sh"
# shellcheck source=scripts/packaging/container/steps.sh
. "$here/steps.sh"
# shellcheck source=scripts/packaging/container/initialize.sh
. "$here/initialize.sh"

# An empty server in place of the expected data would look like data loss, so this prevents startup.
reject_influxdb_data() {
    [[ ! -e $meta_dir/meta.db ]] ||
        fail "$meta_dir belongs to InfluxDB. Give Tidemark directories of its own, and import the data" \
            "with \`tidemarkd import-influxdb\`."
    has_influxdb_data || return 0
    # A failed first start has passed this check, and then created its own directory there.
    [[ ! -e $progress_file || $data_dir != "$influxdb_volume"/* || -e $influxdb_volume/meta/meta.db ]] ||
        return 0
    fail "$influxdb_volume has InfluxDB's directories, which Tidemark cannot use in place.
Nothing was changed. Stop InfluxDB, and import its volume (OLD) into a new volume with this image (IMAGE):

    docker run --rm --user 0 --volume OLD:$influxdb_volume:ro --volume tidemark:$tidemark_volume \\
        IMAGE tidemarkd import-influxdb $influxdb_volume

Then start this container with --volume tidemark:$tidemark_volume.
To start without the data, remove the mount at $influxdb_volume."
}

# Prints how to gain access to a path. Further arguments are the directories to change instead of the path.
owner_advice() {
    local directories=${*:2}
    echo "either run \`chown -R $EUID ${directories:-$1}\` as root in a container with the same volumes," \
        "or start this one with --user $(stat --dereference --format=%u:%g "$1")."
}

# Compose keeps anonymous volumes, so one from an earlier start could hide the operator's data.
reject_ambiguous_data() {
    local dir
    [[ " ${known_directories[*]} " == *" $data_dir "* ]] || return 0
    for dir in "${known_directories[@]}"; do
        ! is_inaccessible "$dir" ||
            fail "user $EUID cannot enter $dir, which may have data. Unmount it, or $(owner_advice "$dir")"
        [[ ! -e $dir/node || ! -e $data_dir/node || $dir -ef $data_dir ]] ||
            fail "both $data_dir and $dir have Tidemark's data. Unmount or move one of them." \
                "With Compose, --renew-anon-volumes replaces an anonymous volume."
    done
}

# Prints the first of the server's paths that this user cannot use. A volume may also have unrelated files.
first_unwritable_path() {
    local dir wal=${settings[data.wal-dir]:-$data_dir/wal} hints=${settings[hinted-handoff.dir]:-$data_dir}
    for dir in "$data_dir" "$meta_dir" "$wal"; do
        until [[ -e $dir ]]; do dir=$(dirname "$dir"); done
        [[ -w $dir && -x $dir ]] || { echo "$dir"; return; }
    done
    # Some of these paths may not exist. TSM files are never modified.
    find -H "$data_dir"/{lock,clock,node,wal-stamp,tidemark-*,data} "$progress_file" "$meta_dir/journal" \
        "$wal"/{[0-9],tidemark-}* "$hints/hints" \( -name lost+found -o -name '.*' \) -prune -o \
        ! -type l ! \( -readable \( -writable -o -name '*.tsm' \) \) -print -quit 2>/dev/null || true
}

check_permissions() {
    local path dir directories=()
    path=$(first_unwritable_path)
    [[ -n $path ]] || return 0
    for dir in "$data_dir" "$meta_dir" "${settings[data.wal-dir]}" "${settings[hinted-handoff.dir]}"; do
        [[ ! -e $dir || $dir == "$data_dir"/* ]] || directories+=("$dir")
    done
    for dir in "${directories[@]}"; do
        [[ $path != "$dir"* ]] ||
            fail "user $EUID cannot write to $path. Mount it read-write, and" \
                "$(owner_advice "$path" "${directories[@]}")"
    done
    # The path is the parent of a missing directory. Unless it is a volume, it belongs to the image.
    if [[ $path != / ]] && mountpoint --quiet "$path"; then
        fail "user $EUID cannot write to $path. Mount it read-write, and $(owner_advice "$path")"
    fi
    fail "user $EUID cannot create a directory in $path. Put the configured directories on a writable volume."
}

check_volume() {
    reject_ambiguous_data
    is_in_use "$meta_dir" "$data_dir" || reject_influxdb_data
    check_permissions
    [[ ! -d $data_dir/move-in ]] ||
        log "warning: an import from InfluxDB is incomplete. Stop this container and repeat the import."
    [[ ! -e $influxdb_volume/meta/meta.db ]] ||
        log "warning: InfluxDB's files in $influxdb_volume are not used. Import them with" \
            "\`tidemarkd import-influxdb\` if you have not, and then remove the mount."
    [[ $data_dir != "$tidemark_volume" || $meta_dir == "$data_dir"/* ]] ||
        log "warning: only the metadata is in $meta_dir. Make sure that $data_dir is persistent too."
    [[ $meta_dir != "$tidemark_volume"/* || $data_dir/ == "$tidemark_volume"/* ]] ||
        log "warning: the metadata is in $meta_dir, apart from the data. Make sure that it is persistent."
    if [[ ! -e $data_dir/node && -e $(default_directory)/node ]]; then
        log "warning: starting empty. The data in $(default_directory) is not used."
    fi
    log "the data directory is $data_dir"
}

# Gives tools and init scripts a place for temporary files if the root file system is read-only.
choose_temporary_directory() {
    local dir
    [[ -z ${TMPDIR:-} && ! -w /var/tmp && ! -w /tmp ]] || return 0
    for dir in "$data_dir" "$tidemark_volume"; do
        [[ ! -w $dir ]] || { export TMPDIR=$dir; return; }
    done
}

# Returns whether a tool adds data to a stopped server's directories. Arguments: its command line.
writes_offline() {
    [[ $1 =~ ^(import-influxdb|restore)$ && -z $(flag_value host "$@") ]] || return 1
    [[ ! " $* " =~ \ --?dry-run\  ]] || return 1
    [[ ! " $* " =~ \ --?(portable|online)(=true)?\  || -n $(flag_value config "$@") ]]
}

# Keeps the next start from running init files on imported or restored data. Arguments: a tool's command line.
prepare_for_tool() {
    writes_offline "$@" || return 0
    reject_ambiguous_data
    log "the data directory is $data_dir"
    [[ -e $progress_file ]] || return 0
    ! is_in_use "$meta_dir" "$data_dir" ||
        fail "initialization is incomplete, and would resume on the new data. Start the container to" \
            "complete it, or delete $progress_file to skip it. Then repeat this command."
    rm "$progress_file"
    sync "$data_dir"
}

# Keeps the container running without a server, so that tools which need a stopped one can run in it.
wait_if_in_maintenance() {
    case ${MAINTENANCE_MODE:-false} in
        false) return 0 ;;
        true) log "the server stays stopped until the container restarts without MAINTENANCE_MODE" ;;
        *) fail "MAINTENANCE_MODE must be true or false" ;;
    esac
    sleep infinity &
    trap 'kill $!' EXIT
    wait
    exit 1
}

init_only=false
if [[ ${0##*/} == init-influxdb.sh ]]; then
    init_only=true
elif [[ ! ${0##*/} =~ ^(influxd|tidemarkd)$ && ${1:--} != -* ]]; then
    [[ ${1##*/} == tidemarkd || ${1##*/} == influxd ]] || exec "$@"
    shift
fi
for argument; do
    [[ ! $argument =~ ^--?(h|help|version)$ ]] || exec "$tidemarkd" "$@"
done
# Every user may enter the volume, so that the container can run under any user id.
umask o-rwx
case ${1:--} in
    run) shift ;;
    -*) ;;
    *)
        # Tools must see the server's directories. Those that need a configuration report its errors.
        if read_settings "$@" 2>/dev/null; then
            choose_directories "$@"
            choose_temporary_directory
            prepare_for_tool "$@"
        fi
        exec "$tidemarkd" "$@"
        ;;
esac

$init_only || wait_if_in_maintenance
read_settings "$@"
choose_directories
check_volume
choose_temporary_directory
warn_about_unused_passwords
if ! needs_initialization; then
    [[ -z ${INFLUXDB_ADMIN_USER:-} ]] ||
        log "INFLUXDB_ADMIN_USER creates no user now, because the volume is already in use"
    if $init_only; then log "nothing to initialize"; fi
elif [[ -z ${settings[join]} ]]; then
    initialize_standalone "$@"
elif $init_only; then
    fail "init-influxdb.sh cannot be used with join. Start the nodes normally to initialize a cluster."
else
    initialize_cluster_and_serve "$@"
    exit
fi
$init_only || exec "$tidemarkd" run "$@"

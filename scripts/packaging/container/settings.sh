# Finds the server's settings and directories, for the entry point and the health check. Writes no files.
# shellcheck shell=bash disable=SC2034

# The executable. The `tidemarkd` on the PATH is a link to the entry point.
tidemarkd=$(dirname "${BASH_SOURCE[0]}")/tidemarkd
tidemark_volume=/var/lib/tidemark
influxdb_volume=/var/lib/influxdb
# Where the data can be, since a volume may move from one mount point to the other.
known_directories=({"$tidemark_volume","$influxdb_volume"}{,/tidemark})
influxdb_config=/etc/influxdb/influxdb.conf
# The effective configuration, with keys such as `join` and `http.bind-address`.
declare -A settings

log() { printf 'entrypoint: %s\n' "$*" >&2; }
fail() { log "error: $*"; exit 1; }

# Prints the last value of a flag. Arguments: the flag's name, then a command line.
flag_value() {
    local name=$1 value=
    while shift && (($#)); do
        case $1 in
            "-$name" | "--$name") value=${2:-} ;;
            "-$name="* | "--$name="*) value=${1#*=} ;;
        esac
    done
    printf %s "$value"
}

# Fills `settings`, or prints the configuration's errors and returns 1. Arguments: the command line.
read_settings() {
    local file join text line section='' pair="^([a-z-]+) = [\"']?(.*)$"
    if [[ -z ${TIDEMARK_CONFIG_PATH:-}${INFLUXDB_CONFIG_PATH:-} && -e $influxdb_config ]]; then
        export INFLUXDB_CONFIG_PATH=$influxdb_config
    fi
    file=$(flag_value config "$@")
    text=$("$tidemarkd" config ${file:+-config "$file"} 2>&1) || { printf '%s\n' "$text" >&2; return 1; }
    while IFS= read -r line; do
        if [[ $line == \[*\] ]]; then
            section=${line//[][]/}.
        elif [[ $line =~ $pair ]]; then
            settings[$section${BASH_REMATCH[1]}]=${BASH_REMATCH[2]%[\"\']}
        fi
    done < <(printf '%s\n' "$text")
    join=$(flag_value join "$@")
    settings[join]=${join:-${settings[join]}}
}

# Returns whether Tidemark has run in the given meta and data directories.
is_in_use() { [[ -e $1/journal || -e $2/node ]]; }

# Returns whether a directory exists but cannot be entered, in which case it may have data.
is_inaccessible() { [[ -d $1 && ! -x $1 ]]; }

# Checks only the top level, because InfluxDB runs as root and keeps some directories private.
has_influxdb_data() {
    [[ -e $influxdb_volume/meta || -e $influxdb_volume/data || -e $influxdb_volume/wal ]]
}

# Returns whether InfluxDB's mount point is a source of data, which must not change. A backup in one of its
# subdirectories does not make it one. Arguments: a tool's command line.
is_source_volume() {
    local argument
    ! has_influxdb_data || return 0
    [[ $* == *"$influxdb_volume"* ]] || return 1
    [[ $1 == restore && -w $influxdb_volume ]] || return 0
    while shift && (($#)); do
        argument=$1
        if [[ $argument =~ ^--?work$ ]]; then
            shift
        elif [[ $argument -ef $influxdb_volume ]]; then
            return 0
        fi
    done
    return 1
}

# Prints the data directory to use unless the operator has chosen one. Arguments: a tool's command line.
default_directory() {
    local dir nested=$influxdb_volume/tidemark
    for dir in "${known_directories[@]}"; do
        [[ -e $dir/node ]] || is_inaccessible "$dir" || continue
        echo "$dir"
        return
    done
    if is_in_use "$tidemark_volume/meta" "$tidemark_volume"; then
        echo "$tidemark_volume"
    elif [[ -d $nested ]]; then
        echo "$nested"
    elif is_source_volume "$@"; then
        echo "$tidemark_volume"
    elif mountpoint --quiet "$influxdb_volume"; then
        # The operator expects this volume to persist. The other one may be anonymous.
        echo "$nested"
    else
        echo "$tidemark_volume"
    fi
}

# Returns whether a directory setting has the default of either image. Arguments: the key, its default in
# this image.
is_default() {
    local value=${settings[$1]}
    [[ -n $value && ($value == "$2" || $value =~ ^"$influxdb_volume"/(meta|data|wal|hh)/?$) ]]
}

# Overrides a directory setting that has a default value. Arguments: those of is_default, the new value.
redirect() {
    local variable=TIDEMARK_${1//[.-]/_}
    is_default "$1" "$2" || return 0
    settings[$1]=$3
    export "${variable^^}=$3"
}

# Sets $meta_dir, $data_dir and $progress_file. Arguments: a tool's command line.
choose_directories() {
    local home data=${settings[data.dir]}
    if [[ ! -e $data/node || ! -e ${settings[meta.dir]}/journal ]]; then
        home=$(default_directory "$@")
        redirect data.dir "$tidemark_volume" "$home"
        data=${settings[data.dir]}
        # New metadata goes with the data, because the default volume may be anonymous.
        [[ -e $data/node && -e $home/meta/journal && ! -e $data/meta/journal ]] || home=$data
        redirect meta.dir "$tidemark_volume/meta" "$home/meta"
        redirect data.wal-dir '' "$data/wal"
        redirect hinted-handoff.dir '' "$data"
    elif [[ -e $data/meta/journal ]]; then
        redirect meta.dir "$tidemark_volume/meta" "$data/meta"
    fi
    meta_dir=${settings[meta.dir]} data_dir=${settings[data.dir]}
    progress_file=$data_dir/init-progress
}

# Prints the URL of the HTTP API, as seen from inside the container.
local_url() {
    local address=${settings[http.bind-address]} scheme=http
    [[ ${settings[http.https-enabled]} == false ]] || scheme=https
    case ${address%:*} in '' | 0.0.0.0 | '[::]') address=127.0.0.1:${address##*:} ;; esac
    echo "$scheme://$address"
}

# Requests a path from this container's server, whose certificate need not be valid for a local address.
# Further arguments are flags for curl.
request() { curl --silent --show-error --insecure --noproxy '*' "${@:2}" "$(local_url)$1"; }

# The initialization steps: the administrator, the database, the other users, and the init files.
#
# $progress_file has a line for each completed step and generated password. An interrupted step runs again
# from its start. Passwords from variables never appear on a command line.
# shellcheck shell=bash disable=SC2154

init_dir=/docker-entrypoint-initdb.d
# Linux limits an argument to 128 KiB, including its terminator.
argument_bytes_max=131071
# The names of the users that earlier variables have defined.
declare -A defined_users

has_ordinary_users() { [[ -n ${INFLUXDB_USER:-}${INFLUXDB_WRITE_USER:-}${INFLUXDB_READ_USER:-} ]]; }

has_steps() {
    [[ ! -e $init_dir || (-d $init_dir && -r $init_dir && -x $init_dir) ]] ||
        fail "$init_dir must be a directory that user $EUID can read"
    # The operator expects an administrator, so `check_steps` must see this.
    [[ ${settings[http.auth-enabled]} == false || -z ${INFLUXDB_ADMIN_PASSWORD:-} ]] || return 0
    [[ -n ${INFLUXDB_DB:-}${INFLUXDB_ADMIN_USER:-} ]] || has_ordinary_users ||
        compgen -G "$init_dir/*" >/dev/null
}

warn_about_unused_passwords() {
    local user password
    for user in INFLUXDB_{ADMIN_,,WRITE_,READ_}USER; do
        password=${user/ADMIN_USER/ADMIN}_PASSWORD
        [[ -z ${!password:-} || -n ${!user:-} ]] ||
            log "warning: ignoring $password, because $user is not set"
    done
}

# Rejects variables that cannot work, before anything is written.
check_steps() {
    local name
    has_steps || return 0
    for name in INFLUXDB_{DB,ADMIN_USER,ADMIN_PASSWORD} INFLUXDB_{,WRITE_,READ_}USER{,_PASSWORD}; do
        [[ ${!name:-} != *[$'\r\n']* ]] ||
            fail "$name contains a line break. Check the end of the file or secret that sets it."
    done
    if [[ ${settings[http.auth-enabled]} == false ]]; then
        if [[ -n ${INFLUXDB_ADMIN_USER:-} ]] || has_ordinary_users; then
            log "warning: passwords are not checked until you set INFLUXDB_HTTP_AUTH_ENABLED=true"
        fi
    elif [[ -z ${INFLUXDB_ADMIN_USER:-} ]]; then
        fail "authentication is enabled, so initialization requires INFLUXDB_ADMIN_USER"
    fi
    if [[ -n ${settings[join]} && -n ${INFLUXDB_ADMIN_USER:-} && -z ${INFLUXDB_ADMIN_PASSWORD:-} ]]; then
        fail "with join, set INFLUXDB_ADMIN_PASSWORD to the same value on every node"
    fi
}

record() {
    printf '%s\n' "$1" >>"$progress_file"
    sync "$progress_file"
}

# Runs a command unless an earlier start has completed it. Arguments: a unique description, the command.
step() {
    local line="done ${1@Q}"
    if grep --quiet --line-regexp --fixed-strings "$line" "$progress_file"; then return; fi
    log "$1"
    "${@:2}" || fail "$1 failed; see the error above"
    record "$line"
}

# Prints InfluxQL's quoted form of a value. Arguments: the quotation mark, the value.
quote() {
    local value=${2//\\/\\\\}
    printf %s "$1${value//"$1"/\\$1}$1"
}

# Runs the shell against this container's server. Init scripts inherit this function.
influx() { tidemark -host "$TIDEMARK_INIT_URL" -unsafeSsl "$@"; }
execute() { printf '%s\n' "$1" | influx; }

# Generates, prints and exports a password if the named variable is empty.
ensure_password() {
    local password
    [[ -z ${!1:-} ]] || return 0
    password=$(sed --quiet "s/^$1=//p" "$progress_file")
    if [[ -z $password ]]; then
        password=$(head --bytes=24 /dev/urandom | base64 | tr +/ xy)
        record "$1=$password"
    fi
    echo "$1:$password"
    export "$1=$password"
}

# Exports the address and the credentials for the shell.
prepare_client() {
    TIDEMARK_INIT_URL=$(local_url)
    export TIDEMARK_INIT_URL INFLUX_CMD='influx -execute' INFLUXDB_INIT_PORT=${TIDEMARK_INIT_URL##*:}
    export -f influx
    [[ -n ${INFLUXDB_ADMIN_USER:-} ]] || return 0
    ensure_password INFLUXDB_ADMIN_PASSWORD
    export INFLUX_USERNAME=$INFLUXDB_ADMIN_USER INFLUX_PASSWORD=$INFLUXDB_ADMIN_PASSWORD
}

# Creates a user, or updates one that an earlier start or init file has created. Arguments: the kind of user,
# the name, the variable with the password.
ensure_user() {
    local name password create update error
    name=$(quote \" "$2") password=$(quote \' "${!3}")
    # This also succeeds if the user exists with the same password.
    create="CREATE USER $name WITH PASSWORD $password" update="SET PASSWORD FOR $name = $password"
    [[ $1 != administrator ]] || create+=' WITH ALL PRIVILEGES' update+="; GRANT ALL PRIVILEGES TO $name"
    if ! error=$(execute "$create" 2>&1); then
        [[ $error != *"authorization failed"* ]] ||
            fail "the server rejects INFLUXDB_ADMIN_USER and INFLUXDB_ADMIN_PASSWORD." \
                "Restore their first values until initialization is complete."
        [[ $error == *"already exists"* ]] || fail "creating $1 $2 failed: $error"
        log "updating $1 $2"
        execute "$update" || fail "updating $1 $2 failed; see the error above"
    fi
    step "creating $1 $2" true
}

# The InfluxDB image does not quote the name, so its users put the quotes into the variable.
database_identifier() {
    local name=$INFLUXDB_DB
    [[ $name != \"?*\" ]] || name=${name:1:-1}
    quote \" "$name"
}

# Arguments: the variable with the user's name, the privilege on INFLUXDB_DB.
create_user() {
    local name=${!1:-} password=$1_PASSWORD
    [[ -n $name ]] || return 0
    if [[ -n ${defined_users[$name]:-} ]]; then
        log "warning: ignoring $1, because ${defined_users[$name]} names the same user"
        return
    fi
    defined_users[$name]=$1
    ensure_password "$password"
    ensure_user user "$name" "$password"
    [[ -z ${INFLUXDB_DB:-} ]] || step "granting $2 on $INFLUXDB_DB to $name" \
        execute "GRANT $2 ON $(database_identifier) TO $(quote \" "$name")"
}

# Prints a file without its byte order mark and with Unix line endings. Converts UTF-16 to UTF-8.
read_text() {
    case $(od --address-radix=n --format=x1 --read-bytes=2 "$1") in
        ' ff fe' | ' fe ff') iconv --from-code=UTF-16 --to-code=UTF-8 "$1" ;;
        *) cat "$1" ;;
    esac | LC_ALL=C sed -e '1s/^\xef\xbb\xbf//' -e 's/\r$//'
}

# Scripts are sourced, as in InfluxDB's image, so that they can use `return`.
run_file() {
    local text
    [[ -f $1 && -r $1 ]] || fail "$1 must be a file that user $EUID can read"
    if [[ $1 == *.sh ]] && read_text "$1" | cmp --silent - "$1"; then
        bash -e -c '. "$0"' "$1"
        return
    fi
    text=$(read_text "$1") || return
    if [[ $1 == *.sh ]]; then
        # BASH_SOURCE would name the pipe and cannot be assigned, so another variable takes its place.
        TIDEMARK_INIT_FILE=$1 bash -e -c '. /dev/fd/3' "$1" \
            3< <(printf '%s\n' "$text" | sed -E 's/(\$\{?)BASH_SOURCE\b/\1TIDEMARK_INIT_FILE/g')
    elif (($(printf %s "$text" | wc --bytes) > argument_bytes_max)); then
        fail "$1 must be smaller than 128 KiB. Split it, or run \`influx -import\` from a .sh file."
    elif grep --quiet --invert-match --extended-regexp '^\s*(--|$)' < <(printf %s "$text"); then
        # Unlike standard input, -execute needs no semicolons between lines.
        TIDEMARK_SHELL_STRICT=1 influx -execute "$text"
    fi
}

run_admin_step() {
    [[ -n ${INFLUXDB_ADMIN_USER:-} ]] || return 0
    defined_users[$INFLUXDB_ADMIN_USER]=INFLUXDB_ADMIN_USER
    ensure_user administrator "$INFLUXDB_ADMIN_USER" INFLUXDB_ADMIN_PASSWORD
}

run_remaining_steps() {
    local file
    [[ -z ${INFLUXDB_DB:-} ]] ||
        step "creating database $INFLUXDB_DB" execute "CREATE DATABASE $(database_identifier)"
    create_user INFLUXDB_USER ALL
    create_user INFLUXDB_WRITE_USER WRITE
    create_user INFLUXDB_READ_USER READ
    shopt -s nullglob
    for file in "$init_dir"/*; do
        case $file in
            *.sh | *.iql) step "running $file" run_file "$file" ;;
            *) log "ignoring $file, because its name does not end with .sh or .iql" ;;
        esac
    done
}

run_standalone_steps() {
    prepare_client
    run_admin_step
    run_remaining_steps
}

# Prints this node's id, or nothing if the server rejects the credentials.
node_id() {
    local login response
    login=$(printf %s "${INFLUX_USERNAME:-}:${INFLUX_PASSWORD:-}" | base64 --wrap=0)
    response=$(echo "Authorization: Basic $login" | request /metrics --header @- --write-out '%{http_code}')
    [[ $response != *40[13] ]] || return 0
    printf %s "$response" | grep --only-matching --perl-regexp '^tidemark_node_id \K\d+' ||
        fail "failed to read this node's id from /metrics"
}

# A database's default replication factor depends on the number of nodes at its creation.
wait_for_members() {
    local wanted servers
    wanted=$(printf %s "${settings[join]}" | tr ', ' '\n' | sort --unique | grep --count .)
    while servers=$(influx -format csv -execute 'SHOW SERVERS'); do
        (($(echo "$servers" | cut -d , -f 2 | sort --unique | grep --count '^[0-9]') < wanted)) || return 0
        sleep 0.5
    done
    printf '%s\n' "$servers" >&2
    return 1
}

# Only the node that bootstrapped the cluster runs the steps. Its id is 1, and ids are never reused, so a
# node that is added or wiped later cannot bring back a dropped user or database.
run_cluster_steps() {
    local id
    prepare_client
    id=$(node_id)
    if [[ -z $id ]] && grep --quiet '^done ' "$progress_file"; then
        fail "the server rejects INFLUXDB_ADMIN_USER and INFLUXDB_ADMIN_PASSWORD. Restore their first values."
    elif [[ $id != 1 ]]; then
        log "skipping the variables and init files, because another node initializes the cluster"
        return
    fi
    run_admin_step
    step "waiting for all nodes in join" wait_for_members
    run_remaining_steps
}

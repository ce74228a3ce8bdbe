# Runs the server and the initialization steps as child processes, and stops both on a signal or an error.
#
# $progress_file is durable before the server first starts, and is removed after the last step. A volume
# that is partly initialized therefore always has this file, and the next start resumes.
# shellcheck shell=bash disable=SC2154

server=
worker=

needs_initialization() {
    [[ -e $progress_file ]] || { ! is_in_use "$meta_dir" "$data_dir" && has_steps; }
}

begin_initialization() {
    check_steps
    if is_in_use "$meta_dir" "$data_dir"; then
        log "resuming an incomplete initialization"
    else
        mkdir --parents "$data_dir"
        install --mode=600 /dev/null "$progress_file"
        sync "$progress_file" "$data_dir"
    fi
    trap stop_children EXIT
    trap 'kill -HUP "$server" 2>/dev/null || true' HUP
}

# Returns the exit status of a child. Unlike `wait`, continues to wait after a trap has run.
wait_for_child() {
    while kill -0 "$1" 2>/dev/null; do wait "$1" || true; done
    wait "$1"
}

stop_server() {
    local pid=$server
    server=
    kill -TERM "$pid" 2>/dev/null || true
    wait_for_child "$pid"
}

stop_children() {
    [[ -z $worker ]] || kill -TERM -- "-$worker" 2>/dev/null || true
    [[ -z $server ]] || stop_server || true
    [[ ! -e $progress_file ]] || log "initialization is incomplete, and resumes at the next start"
}

# Starts the server, and waits for the line that it prints when it accepts writes. Polling its port instead
# could reach another server that occupies the port.
start_server() {
    local output line
    exec {output}< <(exec "$tidemarkd" run "$@")
    server=$!
    IFS= read -r -u "$output" line || fail "the server failed to start; see its error above"
    printf '%s\n' "$line"
    cat <&"$output" &
    copier=$!
    exec {output}<&-
}

# Runs a function and then marks initialization as complete. The function runs in the background so that
# traps run promptly, and in its own process group so that a signal also stops the programs that it starts.
complete_initialization() {
    set -m
    "$1" </dev/null &
    worker=$!
    set +m
    wait_for_child "$worker" || exit 1
    worker=
    rm "$progress_file"
    sync "$data_dir"
    log "initialization is complete"
}

# Uses a temporary server on loopback, so that remote clients cannot create the first administrator.
initialize_standalone() {
    begin_initialization
    settings["http.bind-address"]=127.0.0.1:${settings[http.bind-address]##*:}
    settings["http.https-enabled"]=false
    TIDEMARK_HTTP_BIND_ADDRESS=${settings[http.bind-address]} TIDEMARK_HTTP_HTTPS_ENABLED=false \
        TIDEMARK_HTTP_ENABLED=true TIDEMARK_HTTP_SHUTDOWN_DRAIN_PERIOD=0s start_server "$@"
    complete_initialization run_standalone_steps
    stop_server || fail "the temporary server failed to shut down; see its error above"
    wait_for_child "$copier"
}

# Keeps the server running afterward, because nodes that restart together would lose their quorum.
initialize_cluster_and_serve() {
    begin_initialization
    start_server "$@"
    complete_initialization run_cluster_steps
    trap 'kill -TERM "$server" 2>/dev/null || true' TERM INT
    trap - EXIT
    wait_for_child "$server"
}

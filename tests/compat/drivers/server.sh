# shellcheck shell=bash
# What the tests with clients of other makers share: sourced by tests/compat/drivers/run and tests/compat/apps/run, which set HERE and CACHE.
# Starts Pontoon as a tenant has it, or Debian's redis-server over TLS, and installs pinned packages into the cache folder.
#
# Always: servers write to a temporary folder, and what was started here ends with the script that sources this.
DIR=$(mktemp -d "${TMPDIR:-/tmp}/pontoon-clients.XXXXXX")
pid=
stop_server() {
    [ -n "$pid" ] || return 0
    kill -TERM "$pid" 2>/dev/null
    # A supervisor that is killed leaves its nodes behind.
    for _ in $(seq 900); do kill -0 "$pid" 2>/dev/null || break; sleep 0.1; done
    kill -KILL "$pid" 2>/dev/null && echo "the server did not stop within 90 s of SIGTERM" >&2
    wait "$pid" 2>/dev/null
    pid=
}
trap 'stop_server; rm -rf "$DIR"' EXIT

free_ports() { python3 "$HERE/../../e2e/support/ports.py" "$1"; } # COUNT

install_python() { # FOLDER with requirements.txt
    [ -x "$CACHE/venv/bin/python" ] && cmp -s "$1/requirements.txt" "$CACHE/venv/requirements.txt" && return 0
    rm -rf "$CACHE/venv"
    mkdir -p "$CACHE" && python3 -m venv "$CACHE/venv" &&
        "$CACHE/venv/bin/pip" install --quiet --disable-pip-version-check -r "$1/requirements.txt" &&
        cp "$1/requirements.txt" "$CACHE/venv/"
}
install_node() { # FOLDER with node/package-lock.json
    mkdir -p "$CACHE/node"
    cmp -s "$1/node/package-lock.json" "$CACHE/node/installed.json" && return 0
    cp "$1/node/package.json" "$1/node/package-lock.json" "$CACHE/node/" &&
        (cd "$CACHE/node" && npm ci --silent --ignore-scripts --no-audit --no-fund) &&
        cp "$1/node/package-lock.json" "$CACHE/node/installed.json"
}

# Waits for a file or for the end of the server; shows the server's log when it ends first.
await() { # WHAT SECONDS COMMAND...
    local what=$1 end=$((SECONDS + $2))
    shift 2
    until "$@" >/dev/null 2>&1; do
        if [ $SECONDS -ge $end ] || ! kill -0 "$pid" 2>/dev/null; then
            echo "FAILED: $what did not happen; the server's last lines:" >&2
            tail -30 "$DIR/log" >&2
            return 1
        fi
        sleep 0.1
    done
}

# A TLS server of Debian's redis, with a service.json as `pontoon dev` writes it.
start_redis() { # MODE
    local port bus password=secret tls="$DIR/tls" cluster=()
    read -r port bus < <(free_ports 2)
    mkdir -p "$tls"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=test-ca \
        -keyout "$tls/ca.key" -out "$tls/ca.pem" 2>/dev/null
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=server \
        -keyout "$tls/server.key" -out "$tls/server.csr" 2>/dev/null
    openssl x509 -req -in "$tls/server.csr" -CA "$tls/ca.pem" -CAkey "$tls/ca.key" -CAcreateserial -days 2 \
        -extfile <(echo "subjectAltName=DNS:localhost,IP:127.0.0.1") -out "$tls/server.pem" 2>/dev/null
    [ "$1" = redirect ] && cluster=(--cluster-enabled yes --cluster-config-file "$DIR/nodes.conf" --cluster-port "$bus"
        --cluster-announce-ip 127.0.0.1 --tls-cluster yes)
    local options=(--bind 127.0.0.1 --port 0 --tls-port "$port" --tls-cert-file "$tls/server.pem"
        --tls-key-file "$tls/server.key" --tls-ca-cert-file "$tls/ca.pem" --tls-auth-clients no --requirepass "$password"
        --dir "$DIR" --save "" "${cluster[@]}")
    export PONTOON_SERVICE="$DIR/service.json" PONTOON_FAILOVER=0
    if [ "$1" = restarted ]; then
        PONTOON_FAILOVER=1
        redis_again "${options[@]}" --appendonly yes --appendfsync always >"$DIR/log" 2>&1 &
    else
        redis-server "${options[@]}" --appendonly no >"$DIR/log" 2>&1 &
    fi
    pid=$!
    local cli=(redis-cli --tls --cacert "$tls/ca.pem" -h localhost -p "$port" -a "$password" --no-auth-warning)
    await "redis-server to answer" 10 "${cli[@]}" ping || return 1
    [ "$1" = redirect ] && { "${cli[@]}" cluster addslotsrange 0 16383 >/dev/null
        await "the cluster to be ok" 10 sh -c "$(printf '%q ' "${cli[@]}") cluster info | grep -q state:ok" || return 1; }
    [ "$1" = restarted ] || describe_redis 1 "$pid"
}
describe_redis() { # ID PID, with start_redis's variables
    cat >"$DIR/service.new" <<JSON
{"uri": "rediss://default:$password@localhost:$port", "host": "localhost", "port": $port, "user": "default",
 "password": "$password", "ca": "$tls/ca.pem", "plan": "startup",
 "nodes": [{"id": $1, "pid": $2, "role": "primary", "client_addr": "127.0.0.1:$port"}]}
JSON
    mv "$DIR/service.new" "$DIR/service.json"
}
# A redis-server that begins again on its own data when it was killed: what an application loses with it, it loses on any server.
# It has another id each time, as what the tests wait for, and is away for as long as a failover takes.
redis_again() { # OPTIONS...
    local id=0 child=
    trap 'kill -TERM "$child" 2>/dev/null; wait "$child"; exit' TERM
    while true; do
        redis-server "$@" &
        child=$!
        id=$((id + 1))
        describe_redis "$id" "$child"
        wait "$child"
        sleep 0.8
    done
}

roles_are_settled() {
    python3 - "$DIR/service/service.json" <<'PY'
import json, sys
nodes = json.load(open(sys.argv[1]))["nodes"]
sys.exit(sorted(n["role"] for n in nodes) != ["primary", "standby", "standby"])
PY
}
start_pontoon() { # MODE
    local bin="${PONTOON_BIN:?PONTOON_BIN must name the binary under test}" more=()
    [ "$1" = redirect ] && more=(--set redirect=true)
    [ "$1" = unrestricted ] && more=(--unrestricted)
    "$bin" dev --plan premium --dir "$DIR/service" --port "$(free_ports 1)" "${more[@]}" >"$DIR/log" 2>&1 </dev/null &
    pid=$!
    await "a primary and two standbys" 60 roles_are_settled || return 1
    export PONTOON_SERVICE="$DIR/service/service.json" PONTOON_FAILOVER=1
}

field() { python3 -c 'import json, os, sys; print(json.load(open(os.environ["PONTOON_SERVICE"]))[sys.argv[1]])' "$1"; }

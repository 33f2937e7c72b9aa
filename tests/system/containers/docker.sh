#!/usr/bin/env bash
# A separate Docker Engine for `make containers`, built from Debian packages. It needs root and micromamba, but
# no image registry.
#
#   docker.sh up                  start the engine; the first time takes three to four minutes and 1.2 GB
#   docker.sh run COMMAND…        run a command in the engine's system (docker, ps, kill), in the root folder of this project
#   docker.sh outside COMMAND…    run a program of this machine that reaches the published ports of the containers at
#                                 localhost, with the line in its hosts file that docker-compose.yml needs
#   docker.sh down                stop the engine and all containers
#
# The engine has its own namespaces for mounts, processes and the network. So it changes no ports, firewall rules or
# packages of this machine. All its files are in $home:
#
#   $home/root         the engine's Debian, with the project mounted at /src
#   $home/pid          the first process in these namespaces
#   $home/network.pid  slirp4netns, which connects it to the package index that `pip install` needs
#   $home/ready        is newer than this file after the base images were loaded
set -euo pipefail
home=${CONTAINERS_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/redbroker-docker}
project=$(cd "$(dirname "$0")/../../.." && pwd)
certificates=/etc/ssl/certs/ca-certificates.crt

enter() { nsenter --target "$(<"$home/pid")" --net "$@"; }
in_engine() { enter --mount --uts --ipc --pid --cgroup env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root "$@"; }

bootstrap() { # packages, then the folder or archive for a Debian with them
    mmdebstrap --quiet --variant=minbase --include="ca-certificates,$1" \
        --customize-hook="copy-in $certificates ${certificates%/*}" trixie "$2"
}

build() {
    rm -rf "$home/root"
    bootstrap docker.io,docker-cli,docker-buildx,docker-compose,iptables,iproute2 "$home/root"
    # One Debian replaces the base images that the project uses.
    local servers=valkey-server,valkey-tools,prometheus,prometheus-alertmanager
    bootstrap "$servers" "$home/base.tar"
    # Debian has Python 3.13. That of conda-forge goes to /usr/local, as in the official image.
    rm -rf "$home/python"
    micromamba create --yes --quiet --prefix "$home/python" --relocate-prefix /usr/local --channel conda-forge python=3.14 pip
    tar --append --file "$home/base.tar" --directory "$home/python" --transform 's,^\.,./usr/local,S' .
    # Debian has Valkey 8. The server of the other tests has the version of the compose file, and is first on the PATH.
    local valkey
    valkey=$(cd "$project" && .venv/bin/python -c 'from tests.support import servers; print(servers.valkey_binary())')
    tar --append --file "$home/base.tar" --directory "${valkey%/*}" --transform 's,^,./usr/local/bin/,' valkey-server
}

load() { # options of `docker import`, then the image's name
    in_engine docker import "${@:1:$#-1}" - "${!#}" <"$home/base.tar" >/dev/null
}

up() {
    mkdir -p "$home"
    if [ -e "$home/pid" ] && kill -0 "$(<"$home/pid")" 2>/dev/null; then return; fi
    for tool in mmdebstrap slirp4netns; do
        command -v "$tool" >/dev/null || { apt-get update -qq && apt-get install -y -qq --no-install-recommends "$tool"; }
    done >"$home/apt.log" 2>&1
    [ "$home/ready" -nt "$0" ] || build
    setsid unshare --mount --net --pid --fork --uts --ipc --cgroup "$0" boot </dev/null >"$home/docker.log" 2>&1 &
    local parent=$!
    for _ in {1..100}; do pgrep --parent "$parent" >"$home/pid" && break; sleep 0.1; done
    setsid slirp4netns --configure --mtu=1500 --disable-host-loopback "$(<"$home/pid")" tap0 \
        </dev/null >"$home/network.log" 2>&1 &
    echo $! >"$home/network.pid"
    for _ in {1..60}; do in_engine docker info >/dev/null 2>&1 && break; sleep 1; done
    [ "$home/ready" -nt "$0" ] && return
    load --change 'CMD ["python3"]' --change "ENV SSL_CERT_FILE=$certificates" python:3.14-slim
    load --change 'WORKDIR /data' valkey/valkey:9.1-alpine
    load --change 'WORKDIR /prometheus' --change 'ENTRYPOINT ["prometheus"]' \
        --change 'CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]' \
        prom/prometheus:v3.13.5
    load --change 'WORKDIR /alertmanager' --change 'ENTRYPOINT ["prometheus-alertmanager"]' prom/alertmanager:v0.34.2
    rm "$home/base.tar"
    touch "$home/ready"
}

boot() { # process 1 of the new namespaces: mount what Docker needs, then become the engine
    mount --make-rprivate /
    mount --bind "$home/root" "$home/root"
    cd "$home/root"
    mkdir -p src old
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount --rbind /sys/fs/cgroup sys/fs/cgroup
    mount --rbind /dev dev
    mount -t tmpfs tmpfs run
    mount -t tmpfs tmpfs tmp
    mount --bind "$project" src
    echo nameserver 10.0.2.3 >etc/resolv.conf
    pivot_root . old
    umount -l old
    ip link set lo up
    exec dockerd --ip6tables=false
}

down() {
    for file in "$home/pid" "$home/network.pid"; do
        if [ -e "$file" ]; then kill -9 "$(<"$file")" 2>/dev/null || true; rm -f "$file"; fi
    done
}

case ${1:-} in
up | boot | down) "$1" ;;
run) shift; in_engine sh -c 'cd /src && exec "$@"' - "$@" ;;
outside)
    shift
    echo "127.0.0.1 localhost worker-1 worker-2 worker-3" >"$home/hosts"
    enter unshare --mount sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' "$home/hosts" "$@" ;;
*) sed -n '2,10s/^# \{0,1\}//p' "$0"; exit 2 ;;
esac

#!/bin/sh
# Creates the passwords and certificates of an installation in the folder `secrets`: sh secrets.sh NAMESPACE [NAME…]
# The workers' certificate is also valid for each NAME. Files that exist stay, so delete a certificate to renew it.
set -eu
namespace=${1:?name the namespace of the installation, as in: sh secrets.sh shop}
shift
umask 077
mkdir -p secrets/passwords secrets/tls secrets/storage-tls
cd secrets
echo '*' >.gitignore

for name in redis-password voters-password metrics-token; do
    [ -e "passwords/$name" ] || openssl rand -hex 24 | tr -d '\n' >"passwords/$name"
done

new_key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
if ! [ -e ca.crt ]; then
    openssl req -x509 $new_key -days 3650 -subj "/O=RedBroker/CN=authority" -addext keyUsage=critical,keyCertSign \
        -keyout ca.key -out ca.crt
fi

issue() { # folder, days, host names
    folder=$1 days=$2
    shift 2
    [ ! -e "$folder/tls.crt" ] || return 0
    names=$(printf 'DNS:%s,' "$@")
    printf 'subjectAltName=%s\nauthorityKeyIdentifier=keyid\n' "${names%,}" >extensions
    openssl req $new_key -subj "/O=RedBroker/CN=$folder" -keyout "$folder/tls.key" -out request
    openssl x509 -req -in request -CA ca.crt -CAkey ca.key -CAcreateserial -days "$days" -extfile extensions \
        -out "$folder/tls.crt"
    cp ca.crt "$folder/ca.crt"
    rm request extensions
}

domain=$namespace.svc.cluster.local
# Some browsers reject a certificate that is valid for longer.
issue tls 825 redbroker "redbroker.$domain" "*.redbroker-workers.$domain" localhost "$@"
issue storage-tls 3650 valkey-0.valkey valkey-1.valkey valkey-2.valkey voter-0.voter voter-1.voter voter-2.voter \
    voter-0 voter-1 voter-2

#!/bin/sh
# Usage: install_packages.sh PYTHON FOLDER ARGUMENT...
# Runs `uv pip install ARGUMENT...` for the environment of PYTHON, and fetches uv into FOLDER if the
# machine has none. pip cannot install the relay, because it cannot override libp2p's requirements.
set -ef
python=$1 folder=$2
shift 2

# uv reads none of pip's settings, so it gets those that decide what is installed, and from where.
settings=$("$python" -m pip config list 2>/dev/null) || :
setting() {
    for section in :env: install global; do
        printf '%s\n' "$settings" | sed -n "s/^$section\.$1='\(.*\)'$/\1/p"
    done | sed -E 's/(\\n|[[:space:]])+/ /g; s/^ | $//g; q'
}
# Addresses may have passwords, so they go into variables. Those that the user has set stay.
follow() {
    value=$(setting "$1")
    [ -z "$value" ] || [ -n "$(printenv "$2")" ] || export "$2=$value"
}
[ -n "$UV_INDEX_URL" ] || follow index-url UV_DEFAULT_INDEX
follow extra-index-url UV_EXTRA_INDEX_URL
follow trusted-host UV_INSECURE_HOST
follow cert SSL_CERT_FILE
follow client-cert SSL_CLIENT_CERT
follow proxy ALL_PROXY
for link in $(setting find-links); do
    export UV_FIND_LINKS="${UV_FIND_LINKS:+$UV_FIND_LINKS,}$link"
done
# pip looks in every index, and uv only in the first that has the name.
[ -z "$(setting extra-index-url)" ] || export UV_INDEX_STRATEGY="${UV_INDEX_STRATEGY:-unsafe-best-match}"
for name in constraint no-binary only-binary; do
    for value in $(setting $name); do set -- "--$name=$value" "$@"; done
done
for name in no-index require-hashes; do
    if setting $name | grep -q -i -x -E '1|y|yes|t|true|on'; then set -- "--$name" "$@"; fi
done

# A shim of pyenv is on the path also where it does not start.
uv=uv
uv --version >/dev/null 2>&1 || uv=$folder/bin/uv
[ "$uv" = uv ] || [ -x "$uv" ] ||
    "$python" -m pip install --quiet --disable-pip-version-check --only-binary :all: --target "$folder" uv==0.14.1
exec "$uv" pip install --python "$python" "$@"

#!/bin/sh
# Usage: install_packages.sh PYTHON FOLDER ARGUMENT...
# Runs `pip install ARGUMENT...` for the environment of PYTHON. It uses uv, which is several times
# faster, and fetches that into FOLDER if the machine has none. If uv fails, pip does the work.
python=$1 folder=$2
shift 2
export PIP_DISABLE_PIP_VERSION_CHECK=1

with_pip() {
    "$python" -m pip install --no-compile "$@" && exit
    echo "pip has failed. Unlike uv, it compiles fastecdsa for the relay, which needs a C compiler and the"
    echo "headers of libgmp and Python (Debian: gcc libc6-dev libgmp-dev python3-dev)."
    exit 1
}

# uv reads none of pip's settings. It gets the index and the links. With any other setting that
# decides which packages are installed, or from where, pip does the work.
settings=$("$python" -m pip config list 2>/dev/null | sed -n -E 's/^(global|install|:env:)\.//p')
if printf '%s\n' "$settings" | grep -q -E '^(no-index|extra-index-url|constraint|no-binary|only-binary|require-hashes)='; then
    with_pip "$@"
fi
setting() { printf '%s\n' "$settings" | sed -n "s/^$1='\(.*\)'$/\1/p" | tail -n 1; }
index=${PIP_INDEX_URL:-$(setting index-url)}
[ -z "$index" ] || [ -n "$UV_DEFAULT_INDEX$UV_INDEX_URL" ] || export UV_DEFAULT_INDEX="$index"
links=$(printf '%s\n' "${PIP_FIND_LINKS:-$(setting find-links)}" | sed -E 's/(\\n|[[:space:]])+/,/g; s/^,|,$//g')
[ -z "$links" ] || export UV_FIND_LINKS="${UV_FIND_LINKS:+$UV_FIND_LINKS,}$links"

uv=$(command -v uv) || uv=$folder/bin/uv
[ -x "$uv" ] || "$python" -m pip install --quiet --only-binary :all: --target "$folder" uv==0.14.1

[ -x "$uv" ] && "$uv" pip install --python "$python" "$@" && exit
echo "uv did not install the packages, so pip does; that takes longer."
with_pip "$@"

#!/bin/sh
# Usage: install_packages.sh PYTHON FOLDER ARGUMENT...
# Runs `pip install ARGUMENT...` for the environment of PYTHON. It uses uv, which is several times
# faster, and fetches that into FOLDER if the machine has none. If uv fails, pip does the work.
python=$1 folder=$2
shift 2
export PIP_DISABLE_PIP_VERSION_CHECK=1

uv=$(command -v uv) || uv=$folder/bin/uv
[ -x "$uv" ] || "$python" -m pip install --quiet --only-binary :all: --target "$folder" uv==0.14.0

# uv does not read pip's settings, and would bypass the index that the user has chosen there.
index=${PIP_INDEX_URL:-$("$python" -m pip config list 2>/dev/null | sed -n "s/^[a-z]*\.index-url='\(.*\)'$/\1/p" | tail -n 1)}
[ -z "$index" ] || [ -n "$UV_DEFAULT_INDEX$UV_INDEX_URL" ] || export UV_DEFAULT_INDEX="$index"

[ -x "$uv" ] && "$uv" pip install --python "$python" "$@" && exit
echo "uv did not install the packages, so pip does; that takes longer."
exec "$python" -m pip install --no-compile "$@"

#!/bin/sh
# Usage: build_wheels.sh PYTHON FOLDER
# Builds the wheels of both distributions into dist. An environment that uv has made has no pip, so
# uv builds them there. Without either, pip is installed into a new environment in FOLDER.
set -e
python=$1 folder=$2
export LUXRELAY_PORTABLE_BUILD=1
rm -f dist/luxrelay*.whl

if ! "$python" -m pip --version >/dev/null 2>&1; then
    if command -v uv >/dev/null; then
        for source in . packaging/node; do uv build --quiet --wheel --out-dir dist "$source"; done
        exit
    fi
    "$python" -m venv "$folder"
    python=$folder/bin/python
fi
"$python" -m pip wheel --quiet --disable-pip-version-check --no-deps --ignore-requires-python --wheel-dir dist . ./packaging/node

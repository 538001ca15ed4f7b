#!/bin/sh
# Usage: build_wheel.sh PYTHON FOLDER
# Builds the wheel into dist. An environment that uv has made has no pip, so
# uv builds it there. Without either, pip is installed into a new environment in FOLDER.
set -e
python=$1 folder=$2
# A machine for clients need not have the relay's Python.
command -v "$python" >/dev/null || python=python3
rm -f dist/luxrelay*.whl

if ! "$python" -m pip --version >/dev/null 2>&1; then
    if uv --version >/dev/null 2>&1; then
        uv build --quiet --wheel --out-dir dist .
        exit
    fi
    "$python" -m venv "$folder"
    python=$folder/bin/python
fi
"$python" -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .

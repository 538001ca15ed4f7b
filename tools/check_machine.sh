#!/bin/sh
# Usage: check_machine.sh PYTHON [build]
# Names everything that `make demo` and `make test` need and this machine lacks, before minutes of
# installing. With `build`, that includes what it takes to make the environment.
python=$1 debian='' fedora='' afterwards=''
lacks() {
    echo "This machine lacks $1."
    debian="$debian $2" fedora="$fedora $3"
}

major=$("${JAVA_HOME:+$JAVA_HOME/bin/}java" -version 2>&1 | sed -n 's/.*version "\([0-9]*\).*/\1/p')
[ "$major" = 25 ] || lacks "Java 25${JAVA_HOME:+ in JAVA_HOME}, for Spark" openjdk-25-jre-headless java-25-openjdk-headless

if [ "$2" = build ]; then
    if "$python" -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))' 2>/dev/null; then
        "$python" -c 'import ensurepip' 2>/dev/null || lacks "Python with its module venv" python3.14-venv python3.14
    else
        # Each release of Debian or Ubuntu packages only one version of Python.
        lacks "Python 3.14 as $python" pipx pipx
        afterwards='pipx run uv python install 3.14 && make PYTHON="$(pipx run uv python find 3.14)" ...'
    fi
fi

[ -z "$debian" ] && exit
echo "On Debian 13 or Ubuntu:  sudo apt-get install$debian"
echo "On Fedora:               sudo dnf install$fedora"
[ -z "$afterwards" ] || echo "Then:                    $afterwards"
exit 1

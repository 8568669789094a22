#!/bin/sh
# Creates a virtual environment with exactly the pinned versions. It uses the newest supported Python on PATH that was
# built with optimisation; if there is none, the newest supported one; as a last resort, a newer one without pins.
# Called by the Makefile from the repository's root:
#     PYTHON=optional-interpreter tools/venv.sh DIRECTORY PIP-ARGUMENT...
# Works on a bare machine, with only sh and a Python.
set -eu

venv=$1
shift

# Prints the version and succeeds for an interpreter that we support.
version_of() {
    "$1" -c 'import sys
v = sys.version_info[:2]
print("%d.%d" % v)
sys.exit(0 if (3, 10) <= v and sys.implementation.name == "cpython" else 1)' 2>/dev/null
}

# Lists every Python on PATH, the newest supported version first. One folder may hide a better build of the same
# version in another.
pythons() {
    IFS=:
    for name in python3.15 python3.14 python3.13 python3.12 python3.11 python3.10 python3 'python3.[1-9][0-9]'; do
        for folder in $PATH; do
            for path in "$folder"/$name; do
                [ ! -x "$path" ] || echo "$path"
            done
        done
    done
}

# Environments contain absolute paths, so those of a moved or copied clone are rebuilt. The Makefile reads this too.
location=$venv/.location
if [ -f "$location" ] && [ "$(cat "$location")" != "$(pwd -P)" ]; then
    echo "This clone was moved from $(cat "$location"); rebuilding its environments."
    rm -rf .tox "$venv"
fi

if ! "$venv/bin/python" -m pip --version >/dev/null 2>&1; then
    rm -rf "$venv" # first, as it may be on PATH
    python='' seen='' no_venv=''
    IFS='
'
    for candidate in ${PYTHON:-$(pythons)}; do
        version=$(version_of "$candidate") || { [ -z "$version" ] || seen=${seen:-" $candidate ($version)"}; continue; }
        "$candidate" -c 'import ensurepip, venv' 2>/dev/null || { no_venv=${no_venv:-$candidate}; continue; }
        python=${python:-$candidate}
        if [ -f "constraints/py$version.txt" ] && "$candidate" -I raftkv_server/process/python_build.py 2>/dev/null; then
            python=$candidate
            break
        fi
    done
    unset IFS
    if [ -z "$python" ] && [ -n "$no_venv" ]; then
        echo "error: '$no_venv -m venv' does not work: its ensurepip module is missing." >&2
        echo "On Debian and Ubuntu: apt install ${no_venv##*/}-venv. Then run make again." >&2
        exit 1
    elif [ -z "$python" ]; then
        echo "error: RaftKV needs Python 3.10 or newer; found:${seen:- none that works}." >&2
        echo "Install one, or name one: make PYTHON=/path/to/python3.12" >&2
        exit 1
    fi
    "$python" -m venv "$venv"
fi
pwd -P >"$location"

version=$(version_of "$venv/bin/python")
selection=--constraint=constraints/py$version.txt
if [ ! -f "constraints/py$version.txt" ]; then
    echo "warning: RaftKV is untested on Python $version; trying it with the newest libraries, without pins." >&2
    selection=--prefer-binary
fi

install() {
    PYTHONWARNINGS=ignore "$venv/bin/python" -m pip install --no-compile "$selection" "$@"
}

# Dependency groups need a newer pip than some Pythons include. Upgrading it takes a third as long as everything else.
basis=setuptools compiled=yes
case " $* " in *" --group "*) basis="pip $basis" ;; esac
case " $* " in *" --no-compile "*) compiled='' ;; esac

echo "==> Setting up $venv with Python $version"
if ! { install --upgrade $basis && install --no-build-isolation "$@"; }; then
    echo "error: pip failed. If it reached no package index, check the network or pip's settings" >&2
    echo "(pip config list). Then run make again; it continues from there." >&2
    exit 1
fi

# Compiles on all processors, which pip cannot, and includes our own sources: otherwise all processes of all nodes
# would do it at their first start. Files that do not compile are not modules that anybody imports.
if [ -n "$compiled" ]; then
    echo "==> Compiling the modules"
    "$venv/bin/python" -m compileall -qq -j 0 "$venv/lib" raftkv_* plugins || :
fi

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
    PYTHONWARNINGS=ignore "$venv/bin/python" -m pip install --no-compile --progress-bar off "$selection" "$@"
}

# Dependency groups need a newer pip than some Pythons include. Upgrading it takes a third as long as everything else.
basis=setuptools compiled=yes
case " $* " in *" --group "*) basis="pip $basis" ;; esac
case " $* " in *" --no-compile "*) compiled='' ;; esac

# Compiles on all processors, which pip cannot, and includes our own sources: otherwise all processes of all nodes
# would do it at their first start. Files that do not compile are not modules that anybody imports.
compile() {
    [ -z "$compiled" ] || {
        echo "Compiling"
        "$venv/bin/python" -m compileall -qq -j 0 "$venv/lib" raftkv_* plugins || :
    }
}

# pip prints a hundred lines, so this shows a single one, which is updated on a terminal.
log=$venv/pip.log
errors=$venv/pip.errors
title="Setting up $venv with Python $version"
progress() {
    set -f
    count=0
    shown "$title ..."
    while IFS= read -r line; do
        echo "$line" >&5
        case $line in
            Collecting\ *)
                count=$((count + 1))
                set -- $line
                [ ! -t 1 ] || shown "$title: package $count, ${2%%[<>=~!;[]*}"
                ;;
            Installing\ *) [ ! -t 1 ] || shown "$title: installing $count packages" ;;
            Compiling) [ ! -t 1 ] || shown "$title: compiling $count packages" ;;
        esac
    done 5>"$log"
    [ ! -t 1 ] || { shown "$title: $count packages" && echo; }
}
shown() {
    if [ -t 1 ]; then printf '\r%s\033[K' "$1"; else echo "$1"; fi
}

# Shows that the set-up goes on while pip is silent.
tick() {
    while sleep 10 >/dev/null 2>&1 && kill -0 $$ 2>/dev/null; do
        if [ -t 1 ]; then printf .; else shown "$title: still at work"; fi
    done
}
tick &
trap "kill $! 2>/dev/null || :" EXIT

exec 4>&1
status=$({
    {
        { install --upgrade $basis && install --no-build-isolation "$@" && compile; } 2>"$errors" 3>&- 4>&- &&
            echo 0 >&3 || echo $? >&3
    } | progress >&4 3>&-
} 3>&1)
status=${status:-1}
if [ "$status" -ne 0 ]; then
    cat "$errors" >&2
    echo "error: pip failed; its output is in $log. If it reached no package index, check the network" >&2
    echo "or pip's settings (pip config list). Then run make again; it continues from there." >&2
fi
cat "$errors" >>"$log" # include warnings
rm "$errors"
exit "$status"

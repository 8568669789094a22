#!/bin/sh
# Stands in for ssh, scp and systemctl on the machines of hosts.py, and is linked under these names.
# $MACHINES/HOST is root's home on a host, and $MACHINES/HOST.enter runs a command there.
set -eu

unit() {
    sed -n "s/^$1=//p" /etc/systemd/system/raftkv.service
}

is_active() {
    [ -e "$HOME/service.pid" ] && kill -0 "$(cat "$HOME/service.pid")" 2>/dev/null
}

start() {
    user=$(unit User)
    install -d -o "$user" -m "$(unit StateDirectoryMode)" "/var/lib/$(unit StateDirectory)"
    install -d -o "$user" "/run/$(unit RuntimeDirectory)"
    cd /
    # The user may read everything, as the tests' Python can be in root's home. It writes only where it is allowed to.
    setsid setpriv --reuid "$user" --regid "$user" --clear-groups --no-new-privs \
        --inh-caps +dac_read_search --ambient-caps +dac_read_search \
        env $(unit Environment) $(unit ExecStart) </dev/null >>"$HOME/service.log" 2>&1 &
    echo $! >"$HOME/service.pid"
}

case "${0##*/} $*" in
    "ssh root@"*)
        host=${1#root@}
        shift
        exec sh "$MACHINES/$host.enter" sh -c "$*"
        ;;
    "scp -qr "*" root@"*:)
        shift
        for target; do :; done
        host=${target#root@}
        for source; do
            [ "$source" = "$target" ] || cp -r "$source" "$MACHINES/${host%:}/"
        done
        ;;
    "systemctl is-active --quiet raftkv") is_active ;;
    "systemctl stop raftkv")
        ! is_active || kill "$(cat "$HOME/service.pid")"
        while is_active; do sleep 0.1; done
        ;;
    "systemctl enable --quiet --now raftkv" | "systemctl start raftkv") is_active || start ;;
    *)
        echo "no stand-in for: $0 $*" >&2
        exit 99
        ;;
esac

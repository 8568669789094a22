#!/bin/sh
# Installs this folder's node as the service raftkv, and starts it. Run it on the node's machine, as root:
#
#     sh install.sh raftkv-*.whl
#
# Of several wheels, it takes the one for this machine's processor.
# The program goes to /opt/raftkv, this folder's files to /etc/raftkv, the data to /var/lib/raftkv/NODE, and the audit
# log to /var/log/raftkv.
# An installed node keeps its options and secrets. Without a wheel, it gets only its certificates, and needs no restart.
# With --backup instead, it also gets the settings for backups if it has none, and this folder's credentials for them.
# A node from `raftkv init --restore` first restores restore.backup, which must lie beside this folder.
set -eu

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# Prints the ids of a configuration's cluster and node.
ids() {
    sed -n 's/^id *= *"\([^"]*\)".*/\1/p' "$1"
}

# Copies standard input to a file in /etc/raftkv. A running node never sees a part of it.
put() {
    (umask 077 && cat >"/etc/raftkv/$1.new")
    chown raftkv: "/etc/raftkv/$1.new"
    mv "/etc/raftkv/$1.new" "/etc/raftkv/$1"
}

# Sets $wheel to the one of the given wheels that fits this machine's processor.
choose_wheel() {
    wheel=
    for each in "$@"; do
        [ -f "$each" ] || fail "$each does not exist; give the wheels that \`make dist\` builds"
        case $each in *_"$(uname -m)".whl | *-any.whl)
            [ -z "$wheel" ] || fail "both $wheel and $each fit this machine; give only one of them"
            wheel=$each
            ;;
        esac
    done
    [ -n "$wheel" ] || fail "no wheel for this machine's processor, $(uname -m), among $*; \`make dist\` builds one \
for x86_64, for aarch64, and for the machine that it runs on"
}

# Lets the node reach the target of its backups.
put_backup_files() {
    [ ! -e "$here/backup.env" ] || put backup.env <"$here/backup.env"
    rm -f /etc/systemd/system/raftkv.service.d/backup.conf
    [ ! -e "$here/backup.conf" ] || install -D -m 644 -t /etc/systemd/system/raftkv.service.d "$here/backup.conf"
}

# Succeeds if the data directory of the configuration $1 began with this folder's restore. Sets $data.
is_restored() {
    data=$(sed -n 's/^data_dir *= *"\([^"]*\)".*/\1/p' "$1")
    grep -qsxFf "$here/restore" "$data/restored"
}

# Fills the data directory of the configuration $1.
restore() {
    backup=$here/../restore.backup
    read -r _cluster _run checksum options <"$here/restore"
    [ -f "$backup" ] || fail "$node begins with a backup, so it was not started; copy restore.backup beside $here.
If $node has run before and lost its disk, it must not begin again: replace it, with \`raftkv init FOLDER --add HOST\`"
    [ "$(sha256sum <"$backup")" = "$checksum  -" ] ||
        fail "$backup is not the file that \`raftkv init\` wrote for $node, which was not started; copy it again"
    # shellcheck disable=SC2086 # several words, or none
    /opt/raftkv/bin/raftkv restore "$backup" --config "$1" $options >/dev/null ||
        fail "$node was not restored, and not started; remove the cause, and run this again"
    install -o raftkv -g raftkv -m 600 "$here/restore" "$data/restored"
    # It is not encrypted, and must not be restored twice. In the folder of `raftkv init`, other nodes need it.
    [ -e "$here/../cluster.toml" ] || rm -f "$backup" || true
    echo "$node has the data of the backup"
}

adds_backups=
if [ "$*" = --backup ]; then
    adds_backups=yes
    shift
fi
here=$(dirname "$0")
config=/etc/raftkv/raftkv.toml
node=$(ids "$here/raftkv.toml" | tail -n 1)
umask 022

[ "$(id -u)" = 0 ] || fail "run this as root"
[ $# = 0 ] || choose_wheel "$@"
if [ -e $config ] && [ "$(ids $config)" != "$(ids "$here/raftkv.toml")" ]; then
    fail "$config belongs to another node or cluster; nothing was changed. To put $node in its place, first run:
  systemctl stop raftkv && mv /etc/raftkv /etc/raftkv.$(ids $config | tail -n 1)"
fi
if [ -e "$here/restore" ]; then
    grep -q "^$(ids "$here/raftkv.toml" | head -n 1) " "$here/restore" ||
        fail "$here/restore is left from another cluster; nothing was changed. Delete $here, and copy it again"
    [ $# = 0 ] || [ ! -e $config ] || is_restored $config ||
        fail "$data did not begin with this folder's backup; nothing was changed.
If $node has lost its disk, replace it: raftkv init FOLDER --add HOST
To restore the whole cluster, repeat \`raftkv init FOLDER --restore\`, which gives the nodes new ids
If $node has the right data, delete $here/restore"
fi

if [ $# = 0 ]; then
    [ -x /opt/raftkv/bin/raftkv ] || fail "/opt/raftkv has no program; give the wheel that \`make dist\` builds"
elif systemctl is-active --quiet raftkv; then
    echo "raftkv is running, so its program stays; to install $wheel, first run: systemctl stop raftkv"
else
    [ -x /opt/raftkv/bin/pip ] || "${PYTHON:-python3}" -m venv /opt/raftkv ||
        fail "this needs Python 3.10 or newer with venv (Debian: python3-venv); PYTHON chooses another"
    /opt/raftkv/bin/pip install --quiet --disable-pip-version-check "${wheel}[jwt,schema,backup]"
fi

/opt/raftkv/bin/raftkv config check "$here/raftkv.toml" >/dev/null ||
    fail "the files in $here are not usable, so /etc/raftkv was not changed"

id raftkv >/dev/null 2>&1 || useradd --system --user-group --home-dir /var/lib/raftkv --shell /bin/false raftkv
install -d -o raftkv -g raftkv -m 700 /etc/raftkv
for name in ca.pem node.key node.pem; do
    put $name <"$here/$name"
done
if [ -e $config ] && [ -n "$adds_backups" ]; then
    put_backup_files
    if ! grep -q '^\[service\.backup\]' $config; then
        { cat $config && echo && sed -n '/^\[service\]/,$p' "$here/raftkv.toml"; } | put next.toml
        /opt/raftkv/bin/raftkv config check /etc/raftkv/next.toml >/dev/null ||
            fail "$config was not changed; add [service] and [service.backup] of $here/raftkv.toml by hand"
        mv /etc/raftkv/next.toml $config
    fi
    echo "$node makes backups after: systemctl daemon-reload && systemctl restart raftkv"
    exit
fi
if [ -e $config ] && [ $# = 0 ]; then
    # This starts nothing: a node may have been stopped on purpose, or removed.
    /opt/raftkv/bin/raftkv config check $config
    echo "$node has its new certificates"
    exit
fi
if [ ! -e $config ]; then
    for name in cluster.secret admin.token; do
        put $name <"$here/$name"
    done
    put_backup_files
    install -m 644 "$here/raftkv.service" /etc/systemd/system/raftkv.service
    install -d -o raftkv -g raftkv -m 700 /var/lib/raftkv /var/log/raftkv
    [ ! -d /etc/logrotate.d ] || install -m 644 "$here/raftkv.logrotate" /etc/logrotate.d/raftkv
    sed -e "s|^data_dir = \"data\"|data_dir = \"/var/lib/raftkv/$node\"|" \
        -e 's|^audit_file = "audit.jsonl"|audit_file = "/var/log/raftkv/audit.jsonl"|' "$here/raftkv.toml" | put next.toml
    # Without its configuration the node cannot start, and with it this part never runs again.
    [ ! -e "$here/restore" ] || is_restored /etc/raftkv/next.toml || restore /etc/raftkv/next.toml
    mv /etc/raftkv/next.toml $config
fi
/opt/raftkv/bin/raftkv config check $config
systemctl enable --quiet --now raftkv
echo "$node is installed; its log: journalctl -u raftkv"

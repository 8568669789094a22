# Runs the node, and starts it again when it fails. The container stays up meanwhile, so that `kubectl exec` works.
config=/etc/raftkv/raftkv.toml
child=
pause=1

stop() {
  [ -z "$child" ] || { kill -TERM "$child"; wait "$child"; }
  exit $?
}

# The shell handles a signal only while it waits for a background job.
run() {
  "$@" &
  child=$!
  wait "$child"
  status=$?
  child=
}

serve() {
  [ -e /data/node/beginning ] || unset RAFTKV_NODE__JOIN_ADDR
  exec raftkv serve $config
}

trap stop TERM
while true; do
  [ ! -e /data/hold ] || echo "waiting until /data/hold is removed"
  while [ -e /data/hold ]; do sleep 1; done
  # A volume from `raftkv init --kubernetes` has its node in a numbered folder.
  numbered=`ls -dv /data/node[0-9]*/ 2>/dev/null | tail -n 1`
  [ -e /data/node ] || [ -z "$numbered" ] || ln -s "$numbered" /data/node
  [ "${FIRST_NODE%-*}" != "$POD" ] || run raftkv begin --config $config --node "$FIRST_NODE" --yes
  FIRST_NODE=
  run serve
  echo "the node has ended with status $status; it starts again in $pause s, unless /data/hold exists"
  run sleep $pause
  [ $pause -ge 16 ] || pause=`expr $pause + $pause`
done

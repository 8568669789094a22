"""Writes a snapshot of each given etcd into the plugin's tests: `python -m tests.etcd.make_snapshots ETCD...`.

It needs `etcdctl`. plugins/transport_etcd/tests/test_snapshots.py states what the files must contain.
"""

from __future__ import annotations

import lzma
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.real_etcd import real_etcd

SNAPSHOTS = Path(__file__).parents[2] / "plugins/transport_etcd/tests/snapshots"
FILL = r"""
e() { etcdctl --dial-timeout 60s --command-timeout 60s "$@"; }
e put gone 1; e put app/a 1; e put app/a 2; e del gone
for n in $(seq 100 219); do e put many/$n "$(printf '%0100d' $n)"; done
head -c 20000 /dev/zero | e put app/large
e compact 100
e put app/leased x --lease "$(e lease grant 3600 | cut -d' ' -f2)"; e lease grant 1800
e put app/empty ''; e put "$(printf 'binary\377')" 1; e del many/2 --prefix
e user add root:secret; e user add ann:correct; e user add svc --no-password; e user add 'no name':x
e role add app; e role grant-permission app readwrite app/ --prefix; e role grant-permission app read a c
e role add odd; e role grant-permission odd write drop/ --prefix; e role grant-permission odd read logs/1 logs/25
e user grant-role ann app; e user grant-role svc odd; e auth enable
e --user root:secret snapshot save snapshot.db
"""

if __name__ == "__main__":
    for program in sys.argv[1:]:
        version = re.search(r"\d+\.\d+", subprocess.check_output([program, "--version"], text=True))[0]
        with (
            tempfile.TemporaryDirectory() as folder,
            real_etcd(Path(folder, "etcd"), "--bcrypt-cost=4", program=program) as url,
        ):
            script = f"export ETCDCTL_ENDPOINTS={url}; {FILL}"
            subprocess.run(["sh", "-ec", script], cwd=folder, check=True, stdout=subprocess.DEVNULL)
            (SNAPSHOTS / f"etcd-{version}.db.xz").write_bytes(lzma.compress(Path(folder, "snapshot.db").read_bytes()))

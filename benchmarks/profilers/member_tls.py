"""Measure what TLS between members costs a put: `python -m benchmarks.member_tls --help`.

For each engine, two clusters of three nodes with LMDB take turns: one with TLS between members, one without. wrk puts
256-byte values at the leader, in clear text on both. The ratio of each round counts.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path

from benchmarks.rig.peers import answer, need, raftkv, wrk
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_server.process.python_build import this_python


def tls_settings(folder: Path, engine: str) -> dict[str, str]:
    """Write a certificate as `raftkv init` does; return the environment variables that name the files."""
    authority, key = Authority.create("benchmark", new_key()), new_key()
    contents = {"certificate": authority.issue("node", ["127.0.0.1"], key), "key": key, "authority": authority.root}
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    return {f"RAFTKV_CONSENSUS__{engine}__TLS_{name}_FILE".upper(): str(folder / name) for name in contents}


def put_rate(urls: list[str], members: str, seconds: float, connections: int) -> float:
    """Return the puts a second at the leader. `members` is what the nodes must report about their links."""
    statuses = {url: answer(f"{url}/v1/status") for url in urls}
    if any(status["tls"]["members"] != members for status in statuses.values()):
        raise SystemExit(f"the members' links should be {members!r}; unset the RAFTKV_CONSENSUS variables")
    leader = max(urls, key=lambda url: statuses[url]["role"] == "leader")
    measured = wrk(
        leader, "raftkv.lua", "put", "linearizable", "10000", "1", seconds=seconds, connections=connections
    )
    if measured.errors or not measured.rate:
        raise SystemExit(f"{measured.errors} puts failed, at {measured.rate} a second; is the machine busy?")
    return measured.rate


def compare(clusters: dict[str, list[str]], rounds: int, seconds: float, connections: int) -> str:
    """Return the medians and the ratio. The clusters take turns in going first."""
    rates: dict[str, list[float]] = {members: [] for members in clusters}
    for number in range(1 + rounds):  # the first warms up
        for members in sorted(clusters, reverse=bool(number % 2)):
            rates[members].append(put_rate(clusters[members], members, seconds, connections))
    clear, tls = rates["clear"][1:], rates["tls"][1:]
    ratios = [mine / theirs for mine, theirs in zip(tls, clear, strict=True)]
    return (
        f"{statistics.median(clear):,.0f} puts a second in clear text, {statistics.median(tls):,.0f} with TLS; "
        f"ratio {statistics.median(ratios):.2f} (rounds from {min(ratios):.2f} to {max(ratios):.2f})"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engines", default="pysyncobj,sidecar")
    parser.add_argument("--connections", default="1,64")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=int, default=2, help="duration of each measurement")
    arguments = parser.parse_args()
    print(this_python(), flush=True)
    need("wrk")
    for engine in arguments.engines.split(","):
        with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as name:
            clear, tls = Path(name) / "clear", Path(name) / "tls"
            clear.mkdir()
            tls.mkdir()
            with (
                raftkv(clear, "lmdb", 3, engine) as (clear_urls, _),
                raftkv(tls, "lmdb", 3, engine, settings=tls_settings(tls, engine)) as (tls_urls, _),
            ):
                for connections in map(int, arguments.connections.split(",")):
                    clusters = {"clear": clear_urls, "tls": tls_urls}
                    result = compare(clusters, arguments.rounds, arguments.seconds, connections)
                    print(f"{engine}, {connections} connections: {result}", flush=True)


if __name__ == "__main__":
    main()

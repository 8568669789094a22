"""`benchmarks.python_clients` compares each row with the better of etcd's clients."""

from __future__ import annotations

from benchmarks.python_clients import Row, cases_of, table_lines
from benchmarks.rig.peers import Measured
from benchmarks.rig.work import PythonWork


def test_rates_are_relative_to_the_better_of_etcds_clients() -> None:
    """That also holds for our blocking client, if the asynchronous rival is faster."""
    row = Row(PythonWork("put", "put"))
    rates = {"pyetcd": 100, "aetcd": 200, "Client": 300, "AsyncClient": 100}
    results = {
        case: [Measured(rates[case.work.library], 0, 0, 0, client_cpu_us=rates[case.work.library] / 10)]
        for case in cases_of(row, at_follower=True)
    }
    blocking, asynchronous = table_lines(row, results, at_follower=True)
    assert blocking == ["put", "follower", "`Client`", *["1.50 (1.50 to 1.50)"] * 2, "200 (aetcd)", "30 / 20"]
    assert asynchronous[3] == "0.50 (0.50 to 0.50)"

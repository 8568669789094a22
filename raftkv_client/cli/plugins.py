"""Helpers that let a plugin's CLI command behave like `raftkv get`: the same options, variables, messages and exit
codes.

    @client_command
    def count(connect: Connect, prefix: str) -> None:
        with connect() as db:                        # a `Client`
            print(sum(1 for _ in db.range(prefix)))

`client_command` replaces the first parameter by `--url`, `--token-file`, `--ca-file` and `--timeout`. typer makes
arguments and options of the others. Pass keys and values through `printable` before they reach a terminal.
"""

from __future__ import annotations

from raftkv_client.cli.cluster.member_statuses import ask_node
from raftkv_client.cli.connection_options import CliClient, Connect, Json, client_command
from raftkv_client.cli.durations import duration_option, parse_duration
from raftkv_client.cli.point_in_time import format_time, parse_time
from raftkv_client.cli.printing import print_result, print_table, printable
from raftkv_client.cli.progress_bar import progress_bar

__all__ = [
    "CliClient",
    "Connect",
    "Json",
    "ask_node",
    "client_command",
    "duration_option",
    "format_time",
    "parse_duration",
    "parse_time",
    "print_result",
    "print_table",
    "printable",
    "progress_bar",
]

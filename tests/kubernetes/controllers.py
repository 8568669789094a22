"""The rest of a control plane: the controllers and the scheduler. No kubelet runs."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from tests.kubernetes.api import Api, poll_slowly
from tests.support.apiserver import Apiserver


@contextmanager
def controllers(server: Apiserver) -> Iterator[None]:
    """The block begins when the controllers work."""
    shared = f"--kubeconfig={server.kubeconfig}", "--secure-port=0", "--kube-api-qps=200", "--kube-api-burst=300"
    patience = "--leader-elect-lease-duration=300s", "--leader-elect-renew-deadline=240s"  # for busy machines
    programs = {
        "kube-controller-manager": (
            f"--root-ca-file={server.folder / 'ca.pem'}",
            f"--service-account-private-key-file={server.key_file}",
            f"--flex-volume-plugin-dir={server.folder / 'flex'}",
            "--controllers=*,-node-lifecycle-controller",  # which would miss the kubelets
        ),
        "kube-scheduler": (),
    }
    with ExitStack() as stack:
        processes = {}
        for program, options in programs.items():
            command = [program, *shared, *patience, *options]
            with (server.folder / f"{program}.log").open("ab") as log:
                processes[program] = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(processes[program].kill)
        with closing(Api(server)) as api:
            account = "/api/v1/namespaces/default/serviceaccounts/default"
            poll_slowly(lambda: api.status_of(account) == 200, "the controllers' first work")
        yield
        assert [program for program, process in processes.items() if process.poll() is not None] == [], "they ended"

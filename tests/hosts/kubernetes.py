"""Starts the Kubernetes of `kube.sh` in a lab, with the namespace `infra` at the Pod Security level `restricted`."""

from __future__ import annotations

import shutil

from raftkv_testing.deployment import wait_for
from tests.hosts.lab import Lab

PROGRAMS = "etcd coredns kubectl kubelet kube-apiserver kube-controller-manager kube-proxy kube-scheduler"
KUBECTL = "kubectl -n infra"


def start_kubernetes(lab: Lab) -> None:
    (programs := lab.home / "programs").mkdir()
    for name in PROGRAMS.split():
        shutil.copy(str(shutil.which(name)), programs)
    lab.kubernetes(programs)
    lab.run(
        "kubectl create namespace infra; kubectl label namespace infra pod-security.kubernetes.io/enforce=restricted"
    )
    wait_for(lambda: lab.read(f"{KUBECTL} get serviceaccount default --ignore-not-found"), "the namespace")


def lose_volume(lab: Lab, *pods: str) -> None:
    claims = " ".join(f"data-{pod}" for pod in pods)
    lab.run(f"{KUBECTL} delete pvc {claims} --wait=false; {KUBECTL} delete pod {' '.join(pods)}")

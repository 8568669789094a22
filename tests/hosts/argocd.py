"""Syncs manifests by the rules of ArgoCD's gitops-engine (`pkg/sync`, `pkg/health`), for the kinds of our chart."""

from __future__ import annotations

import json
from itertools import groupby

import yaml

from raftkv_testing.deployment import wait_for
from tests.hosts.lab import Lab

PHASES = ["PreSync", "Sync", "PostSync"]
HELM_PHASES = {
    "pre-install": "PreSync",
    "pre-upgrade": "PreSync",
    "post-install": "PostSync",
    "post-upgrade": "PostSync",
}
KINDS = "NetworkPolicy,PodDisruptionBudget,ServiceAccount,Secret,ConfigMap,Role,RoleBinding,"
KINDS += "Service,StatefulSet,Job,CronJob"
"""In the order in which one wave applies them."""
TRACKING_LABEL = "app.kubernetes.io/instance=store"


def notes(manifest):
    return manifest["metadata"].get("annotations", {})


def name_of(manifest):
    return f"{manifest['kind']}/{manifest['metadata']['name']}"


def is_hook(manifest):
    return bool(notes(manifest).keys() & {"argocd.argoproj.io/hook", "helm.sh/hook"})


def phase_of(manifest):
    """Return None for a hook that ArgoCD ignores, such as Helm's test."""
    if not is_hook(manifest):
        return "Sync"
    return notes(manifest).get("argocd.argoproj.io/hook") or HELM_PHASES.get(
        notes(manifest)["helm.sh/hook"].split(",")[0]
    )


def step_of(manifest):
    wave = notes(manifest).get("argocd.argoproj.io/sync-wave", notes(manifest).get("helm.sh/hook-weight", 0))
    return PHASES.index(phase_of(manifest)), int(wave)


def is_healthy(lab, manifest):
    live = json.loads(lab.read(f"kubectl get {name_of(manifest)} -o json"))
    status = live.get("status", {})
    if live["kind"] == "Job":
        assert not status.get("failed"), lab.run(f"kubectl logs {name_of(live)}")
        return bool(status.get("succeeded"))
    if live["kind"] == "StatefulSet":
        is_observed = status.get("observedGeneration") == live["metadata"]["generation"]
        return is_observed and status.get("readyReplicas", 0) >= live["spec"]["replicas"]
    return True


def prune(lab, manifests):
    for live in json.loads(lab.read(f"kubectl get {KINDS} -l {TRACKING_LABEL} -o json"))["items"]:
        is_kept = "Prune=false" in notes(live).get("argocd.argoproj.io/sync-options", "")
        is_wanted = name_of(live) in map(name_of, manifests)
        if not (is_wanted or is_kept or is_hook(live) or live["metadata"].get("ownerReferences")):
            lab.run(f"kubectl delete {name_of(live)}")


def sync(lab: Lab, rendered: str, patience_s: float) -> None:
    """Apply one wave after another, each when the one before is healthy. Hooks are made anew."""
    manifests = [each for each in yaml.safe_load_all(rendered) if each and phase_of(each)]
    prune(lab, manifests)
    for _step, group in groupby(sorted(manifests, key=step_of), step_of):
        wave = sorted(group, key=lambda each: KINDS.split(",").index(each["kind"]))
        for manifest in filter(is_hook, wave):
            lab.run(f"kubectl delete {name_of(manifest)} --ignore-not-found --cascade=foreground")
        lab.run("kubectl apply -f -", yaml.safe_dump_all(wave))
        for manifest in reversed(wave):  # Jobs first, to see their failure
            wait_for(lambda manifest=manifest: is_healthy(lab, manifest), name_of(manifest), patience_s)

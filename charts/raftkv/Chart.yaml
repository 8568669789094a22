apiVersion: v2
name: raftkv
description: A strongly consistent, durable, replicated key-value store
type: application
kubeVersion: ">=1.27.0-0"
# `python -m tools.docs.generated` copies these two from raftkv_client/VERSION.
version: 0.1.13
appVersion: "0.1.13"

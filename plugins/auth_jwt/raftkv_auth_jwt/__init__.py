"""Authenticates clients by JWTs from an OIDC issuer, a Kubernetes service account or a CI job."""

import raftkv_core  # noqa: F401 - installs the import hook for this package's old module paths

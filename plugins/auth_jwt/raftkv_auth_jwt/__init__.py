"""Authenticates clients by JWTs from an OIDC issuer, a Kubernetes service account or a CI job."""

"""Signs callers in by the JWTs of an OIDC issuer, a Kubernetes service account or a CI job."""

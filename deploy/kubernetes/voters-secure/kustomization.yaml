# Workers, copies and voters, with TLS and a password on every port. It needs secrets:
# docs/guides/kubernetes.md#tls-and-passwords
resources: [../voters-open]
components: [../options/logins]
patches:
  - {path: workers.yaml}
  - {path: copies.yaml}
  - {path: voters.yaml}
  - {path: cluster-init.yaml}

# Workers for your own Redis, with TLS, logins and ACLs. It needs secrets: docs/guides/kubernetes.md#tls-and-passwords
resources: [../workers-open]
components: [../options/logins]

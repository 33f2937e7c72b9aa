# Three workers for your own Redis, without logins. All other folders build on this one: docs/kubernetes.md
resources: [workers.yaml]

# Three workers for your own Redis. Every pod that reaches them can read and change all topics, so use workers-secure.
# All other folders build on this one: docs/guides/kubernetes.md
resources: [workers.yaml]

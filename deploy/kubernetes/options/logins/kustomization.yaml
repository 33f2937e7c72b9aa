# What workers-secure and voters-secure have in common. Use one of them instead of this folder.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [marks.yaml]
patches: [{path: workers.yaml}]

# Workers, three copies of the data, and three voters that select the master. Every pod that reaches their ports can
# read and change all data, so use voters-secure.
resources: [../workers-open, copies.yaml, voters.yaml]
patches: [{path: workers.yaml}]

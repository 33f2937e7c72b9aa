# Workers, three copies of the data, and three voters that select the master. Every pod that reaches their ports can
# change the data.
resources: [../workers, copies.yaml, voters.yaml]
patches: [{path: workers.yaml}]

apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redbroker}
spec:
  template:
    spec:
      containers:
        - name: worker
          env:
            - name: REDBROKER_STORAGE_URL
              value: redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
            - {name: REDBROKER_REPLICAS, $patch: delete}  # the voters know the copies

apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redbroker}
spec:
  template:
    spec:
      containers:
        - name: worker
          env:
            - {name: DOMAIN, value: example.com}
            # The variables of a patch come first, and one can only use those before it.
            - {name: POD}
            - {name: NAMESPACE}
            - {name: INDEX}
            - name: REDBROKER_LISTENERS
              value: >-
                kafka=sasl_ssl://0.0.0.0:9092,advertise=$(POD).redbroker-workers.$(NAMESPACE).svc.cluster.local:9092
                outside=sasl_ssl://0.0.0.0:9094,advertise=kafka-$(INDEX).$(DOMAIN):9094

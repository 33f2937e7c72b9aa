# Generated from grafana/alerts.py by `python -m grafana`.
# To be notified, add your mail, chat or pager to the receiver: see docs/guides/monitoring.md.
receivers:
  - name: redbroker

route:
  receiver: redbroker
  routes:
    - matchers: [system=redbroker]
      receiver: redbroker
      group_by: [alertname, cluster, workers_namespace]
      group_wait: 30s  # time for the cause of an alert to arrive
      group_interval: 1m
      routes:
        - matchers: ['alertname=~"RedisDown|RedisRejectsWrites|WritesStopped|ServiceKeepsCrashing|OutboxBehind"']
          group_wait: 5s

# While a source fires, its targets are not sent. The first two labels of `equal` keep installations apart.
inhibit_rules:
  - source_matchers:
      - system=redbroker
      - alertname=AppDown
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|QueueFallsBehind|GroupRebalancesOften|ServiceCrashed|AppKeyWaits|AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=AppDown
    target_matchers:
      - system=redbroker
      - alertname=~"AppUnhealthy"
    equal: [cluster, workers_namespace, instance]
  - source_matchers:
      - system=redbroker
      - alertname=AppKeyWaits
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|AppLagsBehind|AppRetriesOften"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=AppStalls
    target_matchers:
      - system=redbroker
      - alertname=~"StreamsLagBehind"
    equal: [cluster, workers_namespace, application]
  - source_matchers:
      - system=redbroker
      - alertname=AppStalls
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|QueueFallsBehind|GroupRebalancesOften|ServiceHasOutage|AppKeyWaits|AppLagsBehind|AppRetriesOften"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=AppStalls
    target_matchers:
      - system=redbroker
      - alertname=~"ServiceLeavesWork"
      - kind="stalled"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=AppStalls
      - group=""
    target_matchers:
      - system=redbroker
      - alertname=~"OutboxBehind"
    equal: [cluster, workers_namespace, instance]
  - source_matchers:
      - system=redbroker
      - alertname=AppUnhealthy
    target_matchers:
      - system=redbroker
      - alertname=~"AppRepeatsWork"
      - cause=~"lost_lock|lost_partition"
    equal: [cluster, workers_namespace, instance]
  - source_matchers:
      - system=redbroker
      - alertname=AppUnhealthy
    target_matchers:
      - system=redbroker
      - alertname=~"AppStalls"
      - waits_for!="outage"
    equal: [cluster, workers_namespace, instance]
  - source_matchers:
      - system=redbroker
      - alertname=CertificateExpires
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="certificate"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=CopyMissing
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=EventLoopSlow
    target_matchers:
      - system=redbroker
      - alertname=~"ProduceSlow"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=GroupLagsBehind
    target_matchers:
      - system=redbroker
      - alertname=~"AppLagsBehind"
    equal: [cluster, workers_namespace, group, topic]
  - source_matchers:
      - system=redbroker
      - alertname=GroupStandsStill
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=MetricsStale
    target_matchers:
      - system=redbroker
      - alertname=~"ProblemsUnknown"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=NoLeadingVoter
    target_matchers:
      - system=redbroker
      - alertname=~"VoterMissing"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=NoLeadingVoter
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=NoSpareCopy
    target_matchers:
      - system=redbroker
      - alertname=~"CopyMissing"
    equal: [cluster, workers_namespace, shard]
  - source_matchers:
      - system=redbroker
      - alertname=OutboxBehind
    target_matchers:
      - system=redbroker
      - alertname=~"ServiceOutboxBehind"
      - severity="critical"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=OutboxBehind
    target_matchers:
      - system=redbroker
      - alertname=~"AppCannotSend"
    equal: [cluster, workers_namespace, instance]
  - source_matchers:
      - system=redbroker
      - alertname=QueueFallsBehind
    target_matchers:
      - system=redbroker
      - alertname=~"AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=RecordsDeletedSoon
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind"
    equal: [cluster, workers_namespace, group, topic]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"WorkersMissing|CopyMissing|NoSpareCopy|ReplicasTooSlow|RequestErrors|ProduceSlow|GroupLagsBehind|GroupStandsStill|QueueFallsBehind|JobRunsTooLong|TransactionOpenTooLong|GroupRebalancesOften|CompactionFails|TierBehind|MetricsStale|ProblemsUnknown|ServiceKeepsCrashing|ServiceCrashed|ServiceLeavesWork|ServiceOutboxBehind|AppDown|AppUnhealthy|OutboxBehind|AppKeyWaits|AppLagsBehind|StreamsLagBehind|AppRetriesOften|AppCannotSend"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"AppRepeatsWork"
      - cause=~"lost_lock|lost_partition"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"WritesStopped"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"RedisRejectsWrites"
      - reason="cluster"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"AppStalls"
      - waits_for!="outage"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"RedisMemoryHigh|ReplicaMissing"
    equal: [cluster, workers_namespace, node]
  - source_matchers:
      - system=redbroker
      - alertname=RedisDown
    target_matchers:
      - system=redbroker
      - alertname=~"RedisRejectsWrites"
      - reason=~"loading|replica"
    equal: [cluster, workers_namespace, node]
  - source_matchers:
      - system=redbroker
      - alertname=RedisMemoryHigh
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="memory_high"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisMemoryHigh
    target_matchers:
      - system=redbroker
      - alertname=~"RedisMemoryFullSoon"
    equal: [cluster, workers_namespace, node]
  - source_matchers:
      - system=redbroker
      - alertname=RedisRejectsWrites
    target_matchers:
      - system=redbroker
      - alertname=~"WorkersMissing|RequestErrors|ProduceSlow|GroupLagsBehind|GroupStandsStill|QueueFallsBehind|JobRunsTooLong|TransactionOpenTooLong|GroupRebalancesOften|CompactionFails|TierBehind|MetricsStale|ProblemsUnknown|ServiceKeepsCrashing|ServiceCrashed|ServiceLeavesWork|ServiceOutboxBehind|AppDown|AppUnhealthy|OutboxBehind|AppKeyWaits|AppLagsBehind|StreamsLagBehind|AppRetriesOften|AppCannotSend"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisRejectsWrites
    target_matchers:
      - system=redbroker
      - alertname=~"AppRepeatsWork"
      - cause=~"lost_lock|lost_partition"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisRejectsWrites
    target_matchers:
      - system=redbroker
      - alertname=~"WritesStopped"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisRejectsWrites
    target_matchers:
      - system=redbroker
      - alertname=~"AppStalls"
      - waits_for!="outage"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=RedisRejectsWrites
    target_matchers:
      - system=redbroker
      - alertname=~"RedisMemoryHigh|RedisMemoryFullSoon|RedisCannotPersist"
    equal: [cluster, workers_namespace, node]
  - source_matchers:
      - system=redbroker
      - alertname=ReplicaMissing
    target_matchers:
      - system=redbroker
      - alertname=~"ReplicasTooSlow|RequestErrors"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=ReplicasTooSlow
    target_matchers:
      - system=redbroker
      - alertname=~"RequestErrors|ProduceSlow"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=ServiceCrashed
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|QueueFallsBehind|GroupRebalancesOften|AppKeyWaits|AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=ServiceHasOutage
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|QueueFallsBehind|GroupRebalancesOften|AppKeyWaits|AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=ServiceKeepsCrashing
      - group!=""
    target_matchers:
      - system=redbroker
      - alertname=~"GroupLagsBehind|GroupStandsStill|QueueFallsBehind|GroupRebalancesOften|AppDown|AppKeyWaits|AppLagsBehind"
    equal: [cluster, workers_namespace, group]
  - source_matchers:
      - system=redbroker
      - alertname=ServiceKeepsCrashing
    target_matchers:
      - system=redbroker
      - alertname=~"ServiceCrashed"
    equal: [cluster, workers_namespace, name]
  - source_matchers:
      - system=redbroker
      - alertname=TierErrors
      - what="copy"
    target_matchers:
      - system=redbroker
      - alertname=~"TierBehind"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=TierNotOwned
    target_matchers:
      - system=redbroker
      - alertname=~"TierBehind"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=VoterBehind
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=VoterMissing
    target_matchers:
      - system=redbroker
      - alertname=~"ClusterAtRisk"
      - kind="voters"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WorkerDown
    target_matchers:
      - system=redbroker
      - alertname=~"WorkersMissing"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
    target_matchers:
      - system=redbroker
      - alertname=~"ReplicasTooSlow|AppCannotSend"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - id!~".+:topics|open_slot:.+:[0-9]+"
    target_matchers:
      - system=redbroker
      - alertname=~"WorkersMissing|RequestErrors|ProduceSlow|GroupLagsBehind|GroupStandsStill|QueueFallsBehind|JobRunsTooLong|TransactionOpenTooLong|GroupRebalancesOften|CompactionFails|TierBehind|MetricsStale|ProblemsUnknown|ServiceKeepsCrashing|ServiceCrashed|ServiceLeavesWork|ServiceOutboxBehind|AppDown|AppUnhealthy|OutboxBehind|AppKeyWaits|AppLagsBehind|StreamsLagBehind|AppRetriesOften"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - kind="open_slot"
    target_matchers:
      - system=redbroker
      - alertname=~"RequestErrors|ProblemsUnknown"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - kind="voters"
    target_matchers:
      - system=redbroker
      - alertname=~"ReplicaMissing|CopyMissing|NoSpareCopy|NoLeadingVoter|VoterMissing"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - id!~".+:topics|open_slot:.+:[0-9]+"
    target_matchers:
      - system=redbroker
      - alertname=~"AppRepeatsWork"
      - cause=~"lost_lock|lost_partition"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - id!~".+:topics|open_slot:.+:[0-9]+"
    target_matchers:
      - system=redbroker
      - alertname=~"AppStalls"
      - waits_for!="outage"
    equal: [cluster, workers_namespace]
  - source_matchers:
      - system=redbroker
      - alertname=WritesStopped
      - kind="replica_missing"
    target_matchers:
      - system=redbroker
      - alertname=~"ReplicaMissing"
    equal: [cluster, workers_namespace, node]

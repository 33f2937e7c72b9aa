# Generated from grafana/alerts.py by `python -m grafana`.
groups:
  - name: redbroker
    rules:
      - alert: WorkerDown
        expr: "up{job=\"redbroker\"} == 0"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} cannot be scraped.", runbook: docs/guides/runbooks.md#workerdown}
      - alert: WorkersMissing
        expr: "(count(up{job=\"redbroker\"} == 1) < max_over_time(count(up{job=\"redbroker\"} == 1)[10m:15s]) unless count(up{job=\"redbroker\"} == 1) >= (max(redbroker_workers) + max(redbroker_workers_missing))) or (count(up{job=\"redbroker\"} == 1) and max(redbroker_workers_missing) > 0) or (0 * max_over_time(count(up{job=\"redbroker\"} == 1)[1d:5m]) unless count(up{job=\"redbroker\"} == 1))"
        for: 1m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Only {{ $value }} workers are running, fewer than before.", runbook: docs/guides/runbooks.md#workersmissing}
      - alert: RedisRestartsOften
        expr: "max by (node) (changes(redbroker_redis_restarts_total[15m])) > 2"
        for: 0m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} has restarted {{ $value }} times in 15 minutes: its disk or memory may be full.", runbook: docs/guides/runbooks.md#redisrestartsoften}
      - alert: RedisMemoryHigh
        expr: "max by (node) (((last_over_time(redbroker_redis_memory_used_bytes[2m]) - last_over_time(redbroker_redis_memory_evictable_bytes[2m])) or last_over_time(redbroker_redis_memory_used_bytes[2m])) / ((last_over_time(redbroker_redis_memory_max_bytes[2m]) > 0) or last_over_time(redbroker_redis_memory_system_bytes[2m]))) > 0.85"
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} has used {{ $value | humanizePercentage }} of its memory.", runbook: docs/guides/runbooks.md#redismemoryhigh}
      - alert: RedisMemoryFullSoon
        expr: "max by (node) (predict_linear(redbroker_redis_memory_used_bytes[30m], 3600)) > on (node) max by (node) (((redbroker_redis_memory_max_bytes > 0) or redbroker_redis_memory_system_bytes)) and on (node) max by (node) (predict_linear(redbroker_redis_memory_used_bytes[10m], 3600)) > on (node) max by (node) (((redbroker_redis_memory_max_bytes > 0) or redbroker_redis_memory_system_bytes)) unless on (node) max_over_time(redbroker_redis_memory_evictable_bytes[10m]) > 0"
        for: 15m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} will be full within an hour.", runbook: docs/guides/runbooks.md#redismemoryfullsoon}
      - alert: RedisEvicts
        expr: "increase(redbroker_redis_evicted_keys_total[5m]) > 0 unless on (node) max_over_time(redbroker_redis_memory_evictable_bytes[10m]) > 0"
        for: 0m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} evicts keys: records are lost.", runbook: docs/guides/runbooks.md#redisevicts}
      - alert: RedisLostData
        expr: "max(increase(redbroker_redis_losses_total[30m])) > 0 or max(increase(redbroker_client_redis_losses_total[30m])) > 0"
        for: 0m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis was emptied: all topics, groups and users are lost.", runbook: docs/guides/runbooks.md#redislostdata}
      - alert: RedisCannotPersist
        expr: "min by (node) (last_over_time(redbroker_redis_aof_ok[2m])) == 0 or min by (node) (last_over_time(redbroker_redis_aof_rewrite_ok[2m])) == 0 or min by (node) (last_over_time(redbroker_redis_snapshot_ok[2m])) == 0 or min by (node) (redbroker_redis_disk_free_bytes) < max by (node) (redbroker_redis_memory_used_bytes)"
        for: 1m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} cannot write its files: its disk is full, or soon will be.", runbook: docs/guides/runbooks.md#rediscannotpersist}
      - alert: ReplicaMissing
        expr: "max by (node) (redbroker_redis_replicas_counted) > max by (node) (last_over_time(redbroker_redis_replicas[2m]))"
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} has fewer replicas than acks=all requires.", runbook: docs/guides/runbooks.md#replicamissing}
      - alert: CopyMissing
        expr: "max by (shard, copy) (redbroker_quorum_copy_in_sync) == 0"
        for: 5m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Copy {{ $labels.copy }} of shard {{ $labels.shard }} is not in sync.", runbook: docs/guides/runbooks.md#copymissing}
      - alert: NoSpareCopy
        expr: "sum by (shard) (max by (shard, copy) (redbroker_quorum_copy_in_sync)) <= on () group_left () max(redbroker_quorum_copies_min) and on (shard) max by (shard, copy) (redbroker_quorum_copy_in_sync) == 0"
        for: 5m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Shard {{ $labels.shard }} has only {{ $value }} copies in sync: after another failure, acks=all stops.", runbook: docs/guides/runbooks.md#nosparecopy}
      - alert: NoLeadingVoter
        expr: "max(redbroker_quorum_leader) < 0"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "The voters have no leader. If a master fails, no other copy replaces it.", runbook: docs/guides/runbooks.md#noleadingvoter}
      - alert: VoterMissing
        expr: "max by (voter, address) (redbroker_quorum_voter_up) == 0"
        for: 5m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Voter {{ $labels.voter }} at {{ $labels.address }} does not respond, or has lost its data.", runbook: docs/guides/runbooks.md#votermissing}
      - alert: VoterBehind
        expr: "min by (voter) (redbroker_quorum_voter_heartbeat_seconds) > 10 and on () max(redbroker_quorum_leader) >= 0"
        for: 5m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Voter {{ $labels.voter }} runs, but does not accept the changes of the leading voter.", runbook: docs/guides/runbooks.md#voterbehind}
      - alert: MastersChangeOften
        expr: "(max by (shard) (redbroker_quorum_elections_total) - min by (shard) (min_over_time(redbroker_quorum_elections_total[1h]))) > 3 unless on (shard) (max by (shard) (redbroker_quorum_elections_total) - min by (shard) (min_over_time(redbroker_quorum_elections_total[1h]))) <= on (shard) count by (shard) (max by (shard, copy) (redbroker_quorum_copy_in_sync))"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Shard {{ $labels.shard }} had {{ $value | humanize }} elections of a master within an hour.", runbook: docs/guides/runbooks.md#masterschangeoften}
      - alert: ReplicasTooSlow
        expr: "sum(rate(redbroker_replication_waits_short_total[3m])) > 0"
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Records with acks=all fail: the Redis replicas are too slow.", runbook: docs/guides/runbooks.md#replicastooslow}
      - alert: RequestErrors
        expr: "sum(rate(redbroker_requests_total{error!~\"NONE|REBALANCE_IN_PROGRESS|MEMBER_ID_REQUIRED\"}[3m])) / sum(rate(redbroker_requests_total[3m])) > 0.01"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "{{ $value | humanizePercentage }} of all requests fail.", runbook: docs/guides/runbooks.md#requesterrors}
      - alert: ProduceSlow
        expr: "histogram_quantile(0.95, sum by (le) (rate(redbroker_request_seconds_bucket{api=\"Produce\"}[3m]))) > 0.1"
        for: 5m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "The 95th percentile of Produce requests is {{ $value | humanizeDuration }}.", runbook: docs/guides/runbooks.md#produceslow}
      - alert: GroupLagsBehind
        expr: "max by (group, topic) (last_over_time(redbroker_group_lag_seconds[2m]) unless last_over_time(redbroker_share_waiting_seconds[2m])) > 300"
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.", runbook: docs/guides/runbooks.md#grouplagsbehind}
      - alert: GroupStandsStill
        expr: "sum by (group) (last_over_time(redbroker_group_lag_records[2m])) > 0 and sum by (group) (changes(redbroker_group_committed_offset[3m])) == 0 unless on (group) last_over_time(redbroker_share_waiting_seconds[2m])"
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Group {{ $labels.group }} has lag, but has committed nothing for ten minutes.", runbook: docs/guides/runbooks.md#groupstandsstill}
      - alert: QueueFallsBehind
        expr: "max by (group) (last_over_time(redbroker_share_waiting_seconds[2m])) > 300"
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Jobs of queue {{ $labels.group }} wait for {{ $value | humanizeDuration }}.", runbook: docs/guides/runbooks.md#queuefallsbehind}
      - alert: JobRunsTooLong
        expr: "max by (group) (last_over_time(redbroker_queue_running_seconds[2m])) > 1800"
        for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "A job of queue {{ $labels.group }} runs for {{ $value | humanizeDuration }}.", runbook: docs/guides/runbooks.md#jobrunstoolong}
      - alert: DeadLettersArrive
        expr: "sum by (topic) (max by (topic, partition) (redbroker_partition_end_offset{topic=~\"dlq[.].+\"}) - min by (topic, partition) (min_over_time(redbroker_partition_end_offset{topic=~\"dlq[.].+\"}[10m]))) > 0 or sum by (topic) (max_over_time((max by (topic, partition) (redbroker_partition_end_offset{topic=~\"dlq[.].+\"}) unless max by (topic, partition) (last_over_time(redbroker_partition_end_offset{topic=~\"dlq[.].+\"}[1h] offset 2m)) and on () (group((up{job=\"redbroker\"} offset 4m) == 1) or absent(up{job=\"redbroker\"})))[10m:30s])) > 0"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Members of a share group could not handle records, which are now in topic {{ $labels.topic }}.", runbook: docs/guides/runbooks.md#deadlettersarrive}
      - alert: TransactionOpenTooLong
        expr: "max(redbroker_transaction_open_seconds) > 300"
        for: 1m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "A transaction is open for {{ $value | humanizeDuration }}: consumers with read_committed wait for it.", runbook: docs/guides/runbooks.md#transactionopentoolong}
      - alert: GroupRebalancesOften
        expr: "sum by (group) (increase(redbroker_group_rebalances_total[10m])) > 10 unless on (group) last_over_time(redbroker_share_waiting_seconds[2m])"
        for: 20m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Group {{ $labels.group }} has rebalanced {{ $value | humanize }} times in ten minutes.", runbook: docs/guides/runbooks.md#grouprebalancesoften}
      - alert: CompactionFails
        expr: "increase(redbroker_janitor_compactions_failed_total[10m]) > 0"
        for: 20m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} cannot compact a partition. Its log shows the reason.", runbook: docs/guides/runbooks.md#compactionfails}
      - alert: TierBehind
        expr: "max by (topic) (last_over_time(redbroker_tier_lag_seconds[2m])) > 300"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Topic {{ $labels.topic }} is copied to the bucket {{ $value | humanizeDuration }} too late.", runbook: docs/guides/runbooks.md#tierbehind}
      - alert: TierNotOwned
        expr: "redbroker_tier_owner == 0 unless redbroker_tier_pauses == 1"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} copies nothing: another cluster uses the bucket, or it is empty.", runbook: docs/guides/runbooks.md#tiernotowned}
      - alert: TierErrors
        expr: "sum by (instance, what) (increase(redbroker_tier_errors_total{what!=\"check\"}[7m])) > 0 or sum by (instance, what) (increase(redbroker_tier_errors_total{what=\"check\"}[1d])) > 0"
        for: 10m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} has had errors with the bucket for ten minutes ({{ $labels.what }}).", runbook: docs/guides/runbooks.md#tiererrors}
      - alert: EventLoopSlow
        expr: "histogram_quantile(0.99, sum by (le, instance) (rate(redbroker_event_loop_delay_seconds_bucket[3m]))) > 0.25"
        for: 5m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} is overloaded: its event loop is late.", runbook: docs/guides/runbooks.md#eventloopslow}
      - alert: ClientsRefused
        expr: "sum by (instance) (increase(redbroker_connections_refused_total[10m])) > 0 or sum by (instance) (max_over_time((redbroker_connections_refused_total unless last_over_time(redbroker_connections_refused_total[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} rejects new clients. Its log names the limit.", runbook: docs/guides/runbooks.md#clientsrefused}
      - alert: LoginsFail
        expr: "sum by (instance) (increase(redbroker_audit_events_total{event=\"login_failed\"}[10m])) > 20"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "{{ $value | humanize }} logins have failed at worker {{ $labels.instance }} in ten minutes.", runbook: docs/guides/runbooks.md#loginsfail}
      - alert: RequestsDenied
        expr: "sum by (instance) (increase(redbroker_audit_events_total{event=\"denied\"}[7m])) > 0"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} denies requests of a client again and again.", runbook: docs/guides/runbooks.md#requestsdenied}
      - alert: CertificateExpires
        expr: "((redbroker_tls_certificate_expiry_timestamp_seconds or last_over_time(redbroker_tls_certificate_expiry_timestamp_seconds[7d:1h]) unless on (instance) (last_over_time(up{job=\"redbroker\"}[7d:1h]) unless up{job=\"redbroker\"} == 0)) or min by (worker) (redbroker_workers_certificate_expiry_timestamp_seconds) unless on () min((redbroker_tls_certificate_expiry_timestamp_seconds or last_over_time(redbroker_tls_certificate_expiry_timestamp_seconds[7d:1h]) unless on (instance) (last_over_time(up{job=\"redbroker\"}[7d:1h]) unless up{job=\"redbroker\"} == 0))) <= min(redbroker_workers_certificate_expiry_timestamp_seconds) + 1) - time() < 14 * 86400"
        for: 1h
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "The certificate of worker {{ $labels.instance }}{{ $labels.worker }} {{ if lt $value 0.0 }}has expired{{ else }}expires in {{ $value | humanizeDuration }}{{ end }}.", runbook: docs/guides/runbooks.md#certificateexpires}
      - alert: MetricsStale
        expr: "redbroker_observation_age_seconds > 60"
        for: 5m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Worker {{ $labels.instance }} has not updated its Redis metrics for a minute.", runbook: docs/guides/runbooks.md#metricsstale}
      - alert: AppDown
        expr: "(group without (topic, application, alertname, alertstate, severity, system) (last_over_time(redbroker_client_partitions[10m]) or label_replace(last_over_time(redbroker_streams_tasks[10m]), \"group\", \"$1\", \"application\", \"(.+)\") or ALERTS{alertname=\"AppDown\", group!=\"\"}) and on (job, instance) ((up{job=\"redbroker-apps\"} == 0) or (redbroker_client_up == 0))) or on (job, instance) ((up{job=\"redbroker-apps\"} == 0) or (redbroker_client_up == 0))"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "App {{ $labels.instance }}{{ if $labels.group }} of group {{ $labels.group }}{{ end }} cannot be scraped, has stopped, or its event loop is blocked.", runbook: docs/guides/runbooks.md#appdown}
      - alert: AppUnhealthy
        expr: "redbroker_client_healthy == 0"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "App {{ $labels.instance }} has stopped with an error, or a handler is stuck.", runbook: docs/guides/runbooks.md#appunhealthy}
      - alert: AppStalls
        expr: "label_replace(max by (instance, group, application) (redbroker_client_stalled_seconds{step=~\"join|read|send|commit\"} > 60 or label_replace(redbroker_streams_stalled_seconds{step=~\"join|read|send|commit\"}, \"group\", \"$1\", \"application\", \"(.+)\") > 60 or redbroker_client_send_stalled_seconds > 60 or redbroker_client_storage_wait_seconds > 60), \"waits_for\", \"broker\", \"\", \"\") or label_replace(max by (instance, group, application) (redbroker_client_stalled_seconds{step=~\"handle|run\"} > 60 or label_replace(redbroker_streams_stalled_seconds{step=~\"handle|run\"}, \"group\", \"$1\", \"application\", \"(.+)\") > 60), \"waits_for\", \"handler\", \"\", \"\") or label_replace(max by (instance, group, application) (redbroker_client_outage_seconds > 60 or 61 * (max_over_time(redbroker_client_outbox_up[1m]) == bool 0) > 60), \"waits_for\", \"outage\", \"\", \"\")"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "App {{ $labels.instance }} has made no progress{{ if $labels.group }} in group {{ $labels.group }}{{ end }} for at least {{ $value | humanizeDuration }}. It waits for: {{ $labels.waits_for }}.", runbook: docs/guides/runbooks.md#appstalls}
      - alert: AppRepeatsWork
        expr: "(sum by (instance, cause) (increase(redbroker_client_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"}[10m])) > 0 or sum by (instance, cause) (max_over_time((redbroker_client_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"} unless last_over_time(redbroker_client_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"}[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0) unless (sum by (instance, cause) (increase(redbroker_client_reruns_total{cause=~\"lost_lock|lost_partition\"}[2m])) == 0 and on () last_over_time(ALERTS{alertname=~\"RedisDown|RedisRejectsWrites\", alertstate=\"firing\"}[10m])) or (sum by (instance, cause) (increase(redbroker_streams_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"}[10m])) > 0 or sum by (instance, cause) (max_over_time((redbroker_streams_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"} unless last_over_time(redbroker_streams_reruns_total{cause=~\"lost_lock|lost_partition|lost_commit|truncation\"}[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0) unless (sum by (instance, cause) (increase(redbroker_streams_reruns_total{cause=~\"lost_lock|lost_partition\"}[2m])) == 0 and on () last_over_time(ALERTS{alertname=~\"RedisDown|RedisRejectsWrites\", alertstate=\"firing\"}[10m]))"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "App {{ $labels.instance }} may have run work twice: {{ $labels.cause }}.", runbook: docs/guides/runbooks.md#apprepeatswork}
      - alert: AppKeyWaits
        expr: "max by (group, topic) (redbroker_client_waiting_key_seconds) > 240"
        for: 1m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "A failing record of {{ $labels.topic }} has held up its key in group {{ $labels.group }} for {{ $value | humanizeDuration }}.", runbook: docs/guides/runbooks.md#appkeywaits}
      - alert: AppLagsBehind
        expr: "max by (group, topic) (redbroker_client_lag_seconds) > 300"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Apps of group {{ $labels.group }} are {{ $value | humanizeDuration }} behind in topic {{ $labels.topic }}.", runbook: docs/guides/runbooks.md#applagsbehind}
      - alert: StreamsLagBehind
        expr: "max by (application) (redbroker_streams_lag_seconds) > 300"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Stream application {{ $labels.application }} is {{ $value | humanizeDuration }} behind.", runbook: docs/guides/runbooks.md#streamslagbehind}
      - alert: AppBuriesRecords
        expr: "sum by (group, topic) (increase(redbroker_client_records_dead_total[10m])) > 0 or sum by (group, topic) (max_over_time((redbroker_client_records_dead_total unless last_over_time(redbroker_client_records_dead_total[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0"
        for: 0m
        keep_firing_for: 3m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Group {{ $labels.group }} has sent records of {{ $labels.topic }} to a dead-letter topic.", runbook: docs/guides/runbooks.md#appburiesrecords}
      - alert: AppSkipsRecords
        expr: "sum by (group, topic) (increase(redbroker_client_records_skipped_total[10m])) > 0 or sum by (group, topic) (max_over_time((redbroker_client_records_skipped_total unless last_over_time(redbroker_client_records_skipped_total[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0"
        for: 0m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "Group {{ $labels.group }} skips records of {{ $labels.topic }} that it cannot decode.", runbook: docs/guides/runbooks.md#appskipsrecords}
      - alert: AppRetriesOften
        expr: "sum by (group, topic) (rate(redbroker_client_records_retried_total[7m])) / (sum by (group, topic) (rate(redbroker_client_records_retried_total[7m])) + sum by (group, topic) (rate(redbroker_client_records_handled_total[7m]))) > 0.1"
        for: 10m
        labels: {severity: warning, system: redbroker}
        annotations: {summary: "{{ $value | humanizePercentage }} of handler calls of {{ $labels.group }} for {{ $labels.topic }} fail.", runbook: docs/guides/runbooks.md#appretriesoften}
      - alert: AppCannotSend
        expr: "(sum by (instance, topic) (increase(redbroker_client_records_failed_total[10m])) > 0 or sum by (instance, topic) (max_over_time((redbroker_client_records_failed_total unless last_over_time(redbroker_client_records_failed_total[1h] offset 2m) and on () (group((up offset 4m) == 1) or absent(up)))[10m:30s])) > 0) unless (sum by (instance, topic) (increase(redbroker_client_records_failed_total[2m])) == 0 and on () last_over_time(ALERTS{alertname=~\"RedisDown|RedisRejectsWrites\", alertstate=\"firing\"}[10m])) unless (sum by (instance, topic) (increase(redbroker_client_records_failed_total[2m])) == 0 and on (instance) last_over_time(ALERTS{alertname=~\"OutboxBehind\", alertstate=\"firing\"}[10m]))"
        for: 0m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "App {{ $labels.instance }} could not send records to topic {{ $labels.topic }}.", runbook: docs/guides/runbooks.md#appcannotsend}
  - name: redbroker-urgent
    interval: 5s
    rules:
      - alert: RedisDown
        expr: "min by (node) (redbroker_redis_node_up) == 0 unless on (node) max by (node) (redbroker_redis_rejects_writes) == 1"
        for: 30s
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} does not respond: its partitions cannot be read or written.", runbook: docs/guides/runbooks.md#redisdown}
      - alert: RedisRejectsWrites
        expr: "max by (node, reason) (redbroker_redis_rejects_writes) == 1 or max by (node, reason) (max_over_time(redbroker_redis_rejects_writes{reason=\"memory\"}[15s])) == 1"
        for: 30s
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Redis {{ $labels.node }} rejects writes. The reason: {{ $labels.reason }}.", runbook: docs/guides/runbooks.md#redisrejectswrites}
      - alert: OutboxBehind
        expr: "max by (instance) ((redbroker_client_outbox_oldest_seconds > 180 or redbroker_client_outbox_oldest_seconds and redbroker_client_outbox_failed_events > 0) and redbroker_client_outbox_up == 1)"
        for: 15s
        keep_firing_for: 3m
        labels: {severity: critical, system: redbroker}
        annotations: {summary: "Events in the outbox of app {{ $labels.instance }} are not sent, for {{ $value | humanizeDuration }} now.", runbook: docs/guides/runbooks.md#outboxbehind}

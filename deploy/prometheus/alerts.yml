# Alerts for Prometheus: rule_files: [alerts.yml]. docs/how-to/monitoring.md says what to do about each.
# `job` is the job_name of the members in scrape_configs.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreMemberDown
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} is not responding" }
      - alert: KvstoreNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} sees no leader" }
      - alert: KvstoreManyElections
        expr: increase(etcd_server_leader_changes_seen_total[1h]) > 3
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} saw {{ $value | printf \"%.0f\" }} leader changes in the last hour" }
      - alert: KvstoreWritesFail
        expr: rate(etcd_server_proposals_failed_total[5m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $value | printf \"%.1f\" }} writes per second through {{ $labels.instance }} fail" }
      - alert: KvstoreSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "WAL fsyncs on {{ $labels.instance }} take {{ $value | humanizeDuration }}" }
      - alert: KvstoreSlowNetwork
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "round trips from {{ $labels.instance }} to {{ $labels.To }} take {{ $value | humanizeDuration }}" }
      - alert: KvstoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota" }
      - alert: KvstoreAlarm
        expr: max by (job, server_id, alarm_type) (etcd_debugging_server_alarms) > 0
        labels: { severity: critical }
        annotations: { summary: "member {{ $labels.server_id }} has raised the alarm {{ $labels.alarm_type }}" }
      - alert: KvstoreDatabaseDamaged
        expr: time() - (kvstore_database_replaced_time_seconds > 0) < 86400
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has replaced a corrupt database: its disk or memory may be failing" }
      - alert: KvstoreArchiveBehind
        expr: max by (job) (kvstore_archive_behind_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "changes of the last {{ $value | humanizeDuration }} cannot be restored from the archive" }
      # The leader writes the archive. If it runs without one, it reports no lag either.
      - alert: KvstoreArchiveNotRunning
        expr: kvstore_archive_configured == 1 unless kvstore_archive_behind_seconds
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} runs without the cluster's archive setting" }
      - alert: KvstoreHostsUnavailable
        expr: max by (job, condition) (kvstore_hosts{condition=~"absent|rejected|failing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.condition }} hosts: {{ $value }}; see kvctl host list" }
      - alert: KvstoreHostsOutdated
        expr: max by (job) (kvstore_hosts{condition="outdated"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "outdated hosts: {{ $value }}; see kvctl host list" }
      - alert: KvstoreCertificateExpiresSoon
        expr: min by (job, instance, file) (kvstore_certificate_expiration_timestamp_seconds) - time() >= 0 < 30 * 86400
        labels: { severity: warning }
        annotations: { summary: "a certificate in {{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}" }
      - alert: KvstoreCertificateExpired
        expr: time() - min by (job, instance, file) (kvstore_certificate_expiration_timestamp_seconds) > 0
        labels: { severity: critical }
        annotations: { summary: "a certificate in {{ $labels.file }} on {{ $labels.instance }} expired {{ $value | humanizeDuration }} ago" }
      # The built-in proxies report the metrics of the next four alerts. A single failed request stays in the window
      # for 5 minutes, so the shorter window requires the failures to continue.
      # Long polls end as abandoned requests, so those count only if they are most of a site's requests.
      - alert: KvstoreSiteRequestsFail
        expr: |
          (
            sum by (job, service) (
              rate(kvstore_route_failed_requests_total{service!=""}[5m]) - rate(kvstore_route_abandoned_requests_total[5m])
              or rate(kvstore_route_failed_requests_total{service!=""}[5m])
            ) / sum by (job, service) (rate(kvstore_route_responses_total[5m])) > 0.05
            and sum by (job, service) (
              rate(kvstore_route_failed_requests_total[3m]) - rate(kvstore_route_abandoned_requests_total[3m])
              or rate(kvstore_route_failed_requests_total[3m])
            ) > 0
          ) or (
            sum by (job, service) (rate(kvstore_route_abandoned_requests_total{service!=""}[5m]))
              / sum by (job, service) (rate(kvstore_route_responses_total[5m])) > 0.5
            and sum by (job, service) (rate(kvstore_route_abandoned_requests_total[3m])) > 0
          )
        for: 4m
        labels: { severity: critical }
        annotations: { summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.service }} fail; see kvctl status" }
      # The CA's error is looked up in an annotation, because a label would restart the alert whenever the error's text
      # changes.
      - alert: KvstoreSiteCertificateMissing
        expr: min by (job, host) (kvstore_route_certificate_expiry_timestamp_seconds) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} has no certificate"
          description: &last_error >-
            {{ with printf "kvstore_route_certificate_error{job=%q,host=%q}" $labels.job $labels.host | query -}}
            last error: {{ . | first | label "error" }}
            {{- else }}the CA has reported no error{{ end }}
      # Renewal begins when a third of the lifetime is left.
      - alert: KvstoreSiteCertificateExpiresSoon
        expr: |
          min by (job, host) (
            kvstore_route_certificate_expiry_timestamp_seconds - time() > 0
              < clamp_max(kvstore_route_certificate_lifetime_seconds / 4, 30 * 86400)
          )
        labels: { severity: warning }
        annotations:
          summary: "the certificate of {{ $labels.host }} expires in {{ $value | humanizeDuration }}"
          description: *last_error
      - alert: KvstoreSiteCertificateExpired
        expr: time() - min by (job, host) (kvstore_route_certificate_expiry_timestamp_seconds > 0) >= 0
        labels: { severity: critical }
        annotations:
          summary: "the certificate of {{ $labels.host }} expired {{ $value | humanizeDuration }} ago"
          description: *last_error
      - alert: KvstoreQuotaNearlyUsed
        expr: max by (job, prefix, limit) (kvstore_quota_used / kvstore_quota_limit) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.prefix }} has used {{ $value | humanizePercentage }} of its {{ $labels.limit }}" }
      - alert: KvstoreServiceDown
        expr: |
          (
            max by (job, service) (max_over_time(kvstore_service_instances{state="ready"}[15m])) > 0
            or
            max by (job, service) (kvstore_service_instances{state="ready"})
              and on (job, service) ALERTS{alertname="KvstoreServiceDown"}
          )
          unless max by (job, service) (kvstore_service_instances{state="ready"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "no instance of {{ $labels.service }} is ready" }

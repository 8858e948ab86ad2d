# promtool test rules alerts_test.yml: each alert is quiet, fires when its cause lasts, and says what is wrong.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster raises nothing
    interval: 15s
    input_series:
      - { series: 'up{job="kvstore", instance="a"}', values: "1x240" }
      - { series: 'etcd_server_has_leader{job="kvstore", instance="a"}', values: "1x240" }
      - { series: 'etcd_server_leader_changes_seen_total{job="kvstore", instance="a"}', values: "1x120 2x120" }
      - { series: 'etcd_server_proposals_failed_total{job="kvstore", instance="a"}', values: "3x240" }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvstore", instance="a", le="0.002"}', values: "0+100x240" }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvstore", instance="a", le="+Inf"}', values: "0+100x240" }
      - { series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvstore", instance="a", To="b", le="0.0008"}', values: "0+1x240" }
      - { series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvstore", instance="a", To="b", le="+Inf"}', values: "0+1x240" }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="a"}', values: "1000x240" }
      - { series: 'etcd_server_quota_backend_bytes{job="kvstore", instance="a"}', values: "2000x240" }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="unlimited"}', values: "1000x240" }
      - { series: 'etcd_server_quota_backend_bytes{job="kvstore", instance="unlimited"}', values: "0x240" }
      - { series: 'etcd_debugging_server_alarms{job="kvstore", instance="a", server_id="1f", alarm_type="NOSPACE"}', values: "0x240" }
      - { series: 'kvstore_archive_behind_seconds{job="kvstore", instance="a"}', values: "0.4x240" }
      - { series: 'kvstore_quota_limit{job="kvstore", instance="a", prefix="app/", limit="keys"}', values: "100x240" }
      - { series: 'kvstore_quota_used{job="kvstore", instance="a", prefix="app/", limit="keys"}', values: "50x240" }
      - { series: 'kvstore_service_instances{job="kvstore", instance="a", service="web", state="ready"}', values: "3x120 1x120" }
      - { series: 'kvstore_service_instances{job="kvstore", instance="a", service="new", state="ready"}', values: "0x240" }
    alert_rule_test:
      - { eval_time: 55m, alertname: KvstoreMemberDown }
      - { eval_time: 55m, alertname: KvstoreNoLeader }
      - { eval_time: 55m, alertname: KvstoreManyElections }
      - { eval_time: 55m, alertname: KvstoreWritesFail }
      - { eval_time: 55m, alertname: KvstoreSlowDisk }
      - { eval_time: 55m, alertname: KvstoreSlowNetwork }
      - { eval_time: 55m, alertname: KvstoreNearlyFull }
      - { eval_time: 55m, alertname: KvstoreAlarm }
      - { eval_time: 55m, alertname: KvstoreDatabaseDamaged }
      - { eval_time: 55m, alertname: KvstoreArchiveBehind }
      - { eval_time: 55m, alertname: KvstoreQuotaNearlyUsed }
      - { eval_time: 55m, alertname: KvstoreServiceDown }

  - name: a member stops
    interval: 15s
    input_series:
      - { series: 'up{job="kvstore", instance="a"}', values: "1x20 0x20" }
    alert_rule_test:
      - { eval_time: 5m30s, alertname: KvstoreMemberDown }
      - eval_time: 8m
        alertname: KvstoreMemberDown
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: a is not responding }

  - name: the majority is lost
    interval: 15s
    input_series:
      - { series: 'etcd_server_has_leader{job="kvstore", instance="a"}', values: "1x20 0x20" }
      - { series: 'etcd_server_proposals_failed_total{job="kvstore", instance="a"}', values: "0x20 0+3x60" }
    alert_rule_test:
      - { eval_time: 5m30s, alertname: KvstoreNoLeader }
      - eval_time: 8m
        alertname: KvstoreNoLeader
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: critical }
            exp_annotations: { summary: a sees no leader }
      - { eval_time: 8m, alertname: KvstoreWritesFail }
      - eval_time: 18m
        alertname: KvstoreWritesFail
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: 0.2 writes per second through a fail }

  - name: leaders come and go
    interval: 1m
    input_series:
      - { series: 'etcd_server_leader_changes_seen_total{job="kvstore", instance="a"}', values: "1x10 2x10 3x10 4x10 5x10 6x10" }
    alert_rule_test:
      - { eval_time: 20m, alertname: KvstoreManyElections }
      - eval_time: 60m
        alertname: KvstoreManyElections
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: a saw 5 leader changes in the last hour }

  - name: the disk and the network are slow
    interval: 15s
    input_series:
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvstore", instance="a", le="0.016"}', values: "0+0x80" }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvstore", instance="a", le="0.032"}', values: "0+100x80" }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kvstore", instance="a", le="+Inf"}', values: "0+100x80" }
      - { series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvstore", instance="a", To="2b", le="0.0512"}', values: "0+0x80" }
      - { series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvstore", instance="a", To="2b", le="0.1024"}', values: "0+100x80" }
      - { series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="kvstore", instance="a", To="2b", le="+Inf"}', values: "0+100x80" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvstoreSlowDisk }
      - eval_time: 15m
        alertname: KvstoreSlowDisk
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: WAL fsyncs on a take 31.84ms }
      - { eval_time: 5m, alertname: KvstoreSlowNetwork }
      - eval_time: 15m
        alertname: KvstoreSlowNetwork
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, To: 2b, severity: warning }
            exp_annotations: { summary: round trips from a to 2b take 101.9ms }

  - name: space runs out
    interval: 15s
    input_series:
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="kvstore", instance="a"}', values: "900x60" }
      - { series: 'etcd_server_quota_backend_bytes{job="kvstore", instance="a"}', values: "1000x60" }
      - { series: 'etcd_debugging_server_alarms{job="kvstore", instance="a", server_id="1f", alarm_type="NOSPACE"}', values: "0x20 1x40" }
      - { series: 'etcd_debugging_server_alarms{job="kvstore", instance="b", server_id="1f", alarm_type="NOSPACE"}', values: "0x20 1x40" }
      - { series: 'kvstore_quota_limit{job="kvstore", instance="a", prefix="app/", limit="keys"}', values: "100x60" }
      - { series: 'kvstore_quota_used{job="kvstore", instance="a", prefix="app/", limit="keys"}', values: "95x60" }
      - { series: 'kvstore_quota_limit{job="kvstore", instance="b", prefix="app/", limit="keys"}', values: "100x60" }
      - { series: 'kvstore_quota_used{job="kvstore", instance="b", prefix="app/", limit="keys"}', values: "95x60" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KvstoreNearlyFull }
      - eval_time: 10m
        alertname: KvstoreNearlyFull
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: a has used 90% of its quota }
      - { eval_time: 3m, alertname: KvstoreAlarm }
      - eval_time: 10m
        alertname: KvstoreAlarm
        exp_alerts:
          - exp_labels: { job: kvstore, server_id: 1f, alarm_type: NOSPACE, severity: critical }
            exp_annotations: { summary: member 1f has raised the alarm NOSPACE }
      - { eval_time: 3m, alertname: KvstoreQuotaNearlyUsed }
      - eval_time: 10m
        alertname: KvstoreQuotaNearlyUsed
        exp_alerts:
          - exp_labels: { job: kvstore, prefix: app/, limit: keys, severity: warning }
            exp_annotations: { summary: app/ has used 95% of its keys }

  - name: a disk flips a bit
    interval: 15m
    input_series:
      - { series: 'kvstore_database_replaced_time_seconds{job="kvstore", instance="a"}', values: "0x3 3600x200" }
    alert_rule_test:
      - { eval_time: 45m, alertname: KvstoreDatabaseDamaged }
      - eval_time: 2h
        alertname: KvstoreDatabaseDamaged
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, severity: warning }
            exp_annotations: { summary: "a has replaced a corrupt database: its disk or memory may be failing" }
      - { eval_time: 26h, alertname: KvstoreDatabaseDamaged }

  - name: the archive cannot be written
    interval: 15s
    input_series:
      - { series: 'kvstore_archive_behind_seconds{job="kvstore", instance="a"}', values: "0x20 15+15x80" }
      - { series: 'kvstore_archive_behind_seconds{job="kvstore", instance="b"}', values: "0x100" }
    alert_rule_test:
      - { eval_time: 10m, alertname: KvstoreArchiveBehind }
      - eval_time: 15m
        alertname: KvstoreArchiveBehind
        exp_alerts:
          - exp_labels: { job: kvstore, severity: warning }
            exp_annotations: { summary: changes of the last 10m 0s cannot be restored from the archive }

  - name: a certificate of both sides expires after 10 minutes and is renewed, and the CA enters its last 30 days
    interval: 1m
    input_series:
      - { series: 'kvstore_certificate_expiration_timestamp_seconds{job="kvstore", instance="a", side="client", kind="certificate", file="member.crt"}', values: "600x20 9000000x20" }
      - { series: 'kvstore_certificate_expiration_timestamp_seconds{job="kvstore", instance="a", side="peer", kind="certificate", file="member.crt"}', values: "600x20 9000000x20" }
      - { series: 'kvstore_certificate_expiration_timestamp_seconds{job="kvstore", instance="a", side="peer", kind="ca", file="ca.crt"}', values: "2593500x40" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvstoreCertificateExpired }
      - eval_time: 5m
        alertname: KvstoreCertificateExpiresSoon
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, file: member.crt, severity: warning }
            exp_annotations: { summary: a certificate in member.crt on a expires in 5m 0s }
      - { eval_time: 15m, alertname: KvstoreCertificateExpiresSoon }
      - eval_time: 15m
        alertname: KvstoreCertificateExpired
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, file: member.crt, severity: critical }
            exp_annotations: { summary: a certificate in member.crt on a expired 5m 0s ago }
      - { eval_time: 30m, alertname: KvstoreCertificateExpired }
      - eval_time: 30m
        alertname: KvstoreCertificateExpiresSoon
        exp_alerts:
          - exp_labels: { job: kvstore, instance: a, file: ca.crt, severity: warning }
            exp_annotations: { summary: a certificate in ca.crt on a expires in 29d 23h 55m 0s }

  - name: a site gets no certificate, and the text of the error changes
    interval: 1m
    input_series:
      - { series: 'kvstore_route_certificate_expiry_timestamp_seconds{job="proxy", instance="a", host="new.example"}', values: "0x3 7776000x20" }
      - { series: 'kvstore_route_certificate_expiry_timestamp_seconds{job="proxy", instance="a", host="shop.example"}', values: "0x20" }
      - { series: 'kvstore_route_certificate_expiry_timestamp_seconds{job="proxy", instance="b", host="shop.example"}', values: "0x20" }
      - { series: 'kvstore_route_certificate_lifetime_seconds{job="proxy", instance="a", host="shop.example"}', values: "0x20" }
      - { series: 'kvstore_route_certificate_error{job="proxy", instance="a", host="shop.example", error="connection refused"}', values: "1x7 stale" }
      - { series: 'kvstore_route_certificate_error{job="proxy", instance="a", host="shop.example", error="no A record"}', values: "_x8 1x12" }
    alert_rule_test:
      - { eval_time: 9m, alertname: KvstoreSiteCertificateMissing }
      - eval_time: 11m
        alertname: KvstoreSiteCertificateMissing
        exp_alerts:
          - exp_labels: { job: proxy, host: shop.example, severity: warning }
            exp_annotations: { summary: shop.example has no certificate, description: "last error: no A record" }
      - { eval_time: 11m, alertname: KvstoreSiteCertificateExpiresSoon }
      - { eval_time: 11m, alertname: KvstoreSiteCertificateExpired }

  - name: a certificate for one hour is renewed late, and one for a year has 60 days left
    interval: 1m
    input_series:
      - { series: 'kvstore_route_certificate_expiry_timestamp_seconds{job="proxy", instance="a", host="shop.example"}', values: "3600x70 7800x10" }
      - { series: 'kvstore_route_certificate_lifetime_seconds{job="proxy", instance="a", host="shop.example"}', values: "3600x80" }
      - { series: 'kvstore_route_certificate_error{job="proxy", instance="a", host="shop.example", error="no A record"}', values: "_x60 1x10 stale" }
      - { series: 'kvstore_route_certificate_expiry_timestamp_seconds{job="proxy", instance="a", host="year.example"}', values: "5184000x80" }
      - { series: 'kvstore_route_certificate_lifetime_seconds{job="proxy", instance="a", host="year.example"}', values: "31536000x80" }
    alert_rule_test:
      - { eval_time: 44m, alertname: KvstoreSiteCertificateExpiresSoon }
      - eval_time: 50m
        alertname: KvstoreSiteCertificateExpiresSoon
        exp_alerts:
          - exp_labels: { job: proxy, host: shop.example, severity: warning }
            exp_annotations: { summary: the certificate of shop.example expires in 10m 0s, description: the CA has reported no error }
      - { eval_time: 50m, alertname: KvstoreSiteCertificateExpired }
      - { eval_time: 65m, alertname: KvstoreSiteCertificateExpiresSoon }
      - eval_time: 65m
        alertname: KvstoreSiteCertificateExpired
        exp_alerts:
          - exp_labels: { job: proxy, host: shop.example, severity: critical }
            exp_annotations: { summary: the certificate of shop.example expired 5m 0s ago, description: "last error: no A record" }
      - { eval_time: 75m, alertname: KvstoreSiteCertificateExpiresSoon }
      - { eval_time: 75m, alertname: KvstoreSiteCertificateExpired }

  - name: the last instances of services stop or go away
    interval: 15s
    input_series:
      - { series: 'kvstore_service_instances{job="kvstore", instance="a", service="web", state="ready"}', values: "2x20 0x240 1x20" }
      - { series: 'kvstore_service_instances{job="kvstore", instance="b", service="web", state="ready"}', values: "2x20 0x240 1x20" }
      - { series: 'kvstore_service_instances{job="kvstore", instance="a", service="api", state="ready"}', values: "1x20 stale" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvstoreServiceDown }
      - eval_time: 8m
        alertname: KvstoreServiceDown
        exp_alerts:
          - exp_labels: { job: kvstore, service: api, severity: critical }
            exp_annotations: { summary: no instance of api is ready }
          - exp_labels: { job: kvstore, service: web, severity: critical }
            exp_annotations: { summary: no instance of web is ready }
      - eval_time: 60m
        alertname: KvstoreServiceDown
        exp_alerts:
          - exp_labels: { job: kvstore, service: web, severity: critical }
            exp_annotations: { summary: no instance of web is ready }
      - { eval_time: 68m, alertname: KvstoreServiceDown }

  - name: hosts need attention, but a reboot or a rolling upgrade raises nothing
    interval: 1m
    input_series:
      - { series: 'kvstore_hosts{job="kvstore", instance="a", condition="ok"}', values: "9x90" }
      - { series: 'kvstore_hosts{job="kvstore", instance="a", condition="absent"}', values: "1x3 0x10 2x75" }
      - { series: 'kvstore_hosts{job="kvstore", instance="b", condition="absent"}', values: "1x3 0x10 2x75" }
      - { series: 'kvstore_hosts{job="kvstore", instance="a", condition="rejected"}', values: "0x14 1x75" }
      - { series: 'kvstore_hosts{job="kvstore", instance="a", condition="outdated"}', values: "3x90" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KvstoreHostsUnavailable }
      - { eval_time: 14m, alertname: KvstoreHostsUnavailable }
      - eval_time: 25m
        alertname: KvstoreHostsUnavailable
        exp_alerts:
          - exp_labels: { severity: warning, job: kvstore, condition: absent }
            exp_annotations: { summary: "absent hosts: 2; see kvctl host list" }
          - exp_labels: { severity: warning, job: kvstore, condition: rejected }
            exp_annotations: { summary: "rejected hosts: 1; see kvctl host list" }
      - { eval_time: 55m, alertname: KvstoreHostsOutdated }
      - eval_time: 65m
        alertname: KvstoreHostsOutdated
        exp_alerts:
          - exp_labels: { severity: warning, job: kvstore }
            exp_annotations: { summary: "outdated hosts: 3; see kvctl host list" }

  - name: a member runs without the cluster's archive setting
    interval: 1m
    input_series:
      - { series: 'kvstore_archive_configured{job="kvstore", instance="a"}', values: "1x20" }
      - { series: 'kvstore_archive_configured{job="kvstore", instance="b"}', values: "1x20" }
      - { series: 'kvstore_archive_behind_seconds{job="kvstore", instance="b"}', values: "0x20" }
      - { series: 'kvstore_archive_configured{job="other", instance="c"}', values: "0x20" }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvstoreArchiveNotRunning }
      - eval_time: 15m
        alertname: KvstoreArchiveNotRunning
        exp_alerts:
          - exp_labels: { severity: warning, job: kvstore, instance: a }
            exp_annotations: { summary: "a runs without the cluster's archive setting" }

  - name: abandoned requests alert only if they are most of a site's requests
    interval: 1m
    input_series:
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="chat", class="2xx"}', values: "0+100x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="chat"}', values: "0+40x20" }
      - { series: 'kvstore_route_abandoned_requests_total{job="proxies", instance="a", service="chat"}', values: "0+40x20" }
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="hung", class="aborted"}', values: "0+100x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="hung"}', values: "0+90x20" }
      - { series: 'kvstore_route_abandoned_requests_total{job="proxies", instance="a", service="hung"}', values: "0+90x20" }
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="mixed", class="2xx"}', values: "0+100x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="mixed"}', values: "0+30x20" }
      - { series: 'kvstore_route_abandoned_requests_total{job="proxies", instance="a", service="mixed"}', values: "0+20x20" }
    alert_rule_test:
      - eval_time: 10m
        alertname: KvstoreSiteRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, job: proxies, service: hung }
            exp_annotations: { summary: "90% of the requests for hung fail; see kvctl status" }
          - exp_labels: { severity: critical, job: proxies, service: mixed }
            exp_annotations: { summary: "10% of the requests for mixed fail; see kvctl status" }

  - name: the requests of a site fail, but a single failure or a low ratio raises nothing
    interval: 1m
    input_series:
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="shop", class="2xx"}', values: "0+60x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="shop"}', values: "0x20" }
      - { series: 'kvstore_route_responses_total{job="proxies", instance="b", service="shop", class="aborted"}', values: "0+60x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="b", service="shop"}', values: "0+60x20" }
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="busy", class="2xx"}', values: "0+100x20" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="busy"}', values: "0+1x20" }
      - { series: 'kvstore_route_responses_total{job="proxies", instance="a", service="quiet", class="5xx"}', values: "0x5 1x14" }
      - { series: 'kvstore_route_failed_requests_total{job="proxies", instance="a", service="quiet"}', values: "0x5 1x14" }
    alert_rule_test:
      - { eval_time: 3m, alertname: KvstoreSiteRequestsFail }
      - eval_time: 10m
        alertname: KvstoreSiteRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, job: proxies, service: shop }
            exp_annotations: { summary: "50% of the requests for shop fail; see kvctl status" }

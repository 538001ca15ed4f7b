# Each rule fires on the series that it is for, and is silent on a healthy relay.
# Every series has `job` and `instance`, as after a scrape: `and` and `or` match on all labels.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: an authority is warned of earlier, and a warning comes before a page
    interval: 1m
    input_series:
      - {series: 'luxrelay_certificate_days_left{job="luxrelay", instance="c", setting="sync.tls_client_ca"}', values: "89x90"}
      - {series: 'luxrelay_certificate_days_left{job="luxrelay", instance="d", setting="sync.tls_certificate"}', values: "27x90"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"Cert.*"})
        eval_time: 80m
        exp_samples: [{labels: '{alertname="CertificateExpiresSoon"}', value: 2}]
  - name: a certificate of six days is reported only when its renewal is overdue
    interval: 1m
    input_series:
      - {series: 'luxrelay_certificate_days_left{instance="renewing", setting="s"}', values: "2.5x90"}
      - {series: 'luxrelay_certificate_lifetime_left_ratio{instance="renewing", setting="s"}', values: "0.4x90"}
      - {series: 'luxrelay_certificate_days_left{instance="overdue", setting="s"}', values: "0.3x90"}
      - {series: 'luxrelay_certificate_lifetime_left_ratio{instance="overdue", setting="s"}', values: "0.05x90"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing", alertname=~"Cert.*"})
        eval_time: 80m
        exp_samples: [{labels: '{instance="overdue"}', value: 2}]
  - name: a pod that comes back under a new address is no alert, and one that vanishes is
    interval: 1m
    input_series:
      - {series: 'up{job="luxrelay", instance="a"}', values: "1x60 stale"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", instance="a"}', values: "1x60 stale"}
      - {series: 'up{job="luxrelay", instance="b"}', values: "1x10 stale"}
      - {series: 'up{job="luxrelay", instance="b again"}', values: "_x12 1x20 stale"}
    promql_expr_test:
      - {eval_time: 30m, expr: 'count(ALERTS{alertname="RelayVanished"})', exp_samples: []}
      - {eval_time: 50m, expr: 'count(ALERTS{alertname="RelayVanished", alertstate="firing"})', exp_samples: [{labels: "{}", value: 1}]}
      - {eval_time: 80m, expr: 'count(ALERTS{alertname="RelayVanished", alertstate="firing"})', exp_samples: [{labels: "{}", value: 1}]}
  - name: beside another cluster, one that loses a relay and then all is reported
    interval: 1m
    input_series:
      - {series: 'up{job="luxrelay", cluster="a", instance="a1"}', values: "1x90 stale"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", cluster="a", instance="a1"}', values: "1x90 stale"}
      - {series: 'up{job="luxrelay", cluster="a", instance="a2"}', values: "1x90 stale"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", cluster="a", instance="a2"}', values: "1x90 stale"}
      - {series: 'up{job="luxrelay", cluster="b", instance="b1"}', values: "1x30 stale"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", cluster="b", instance="b1"}', values: "1x30 stale"}
      - {series: 'up{job="luxrelay", cluster="b", instance="b2"}', values: "1x10 stale"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", cluster="b", instance="b2"}', values: "1x10 stale"}
    promql_expr_test:
      - {eval_time: 25m, expr: 'count by (cluster) (ALERTS{alertname="RelayVanished", alertstate="firing"})', exp_samples: [{labels: '{cluster="b"}', value: 1}]}
      - {eval_time: 60m, expr: 'count by (cluster) (ALERTS{alertname="RelayVanished", alertstate="firing"})', exp_samples: [{labels: '{cluster="b"}', value: 1}]}
  - name: a healthy relay is silent
    interval: 1m
    input_series:
      - {series: 'up{job="luxrelay", instance="a"}', values: "1x90"}
      - {series: 'relay_peer_count{job="luxrelay", instance="a"}', values: "12x90"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", instance="a"}', values: "15x90"}
      - {series: 'relay_peer_count{job="luxrelay", instance="one of three"}', values: "2x90"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", instance="one of three"}', values: "2x90"}
      - {series: 'luxrelay_ready{job="luxrelay", instance="a"}', values: "1x70 0x19"}
      - {series: 'luxrelay_store_damaged{job="luxrelay", instance="a"}', values: "0x90"}
      - {series: 'luxrelay_service_refused{job="luxrelay", instance="a", service="history"}', values: "0x70 1x19"}
      - {series: 'luxrelay_trouble{job="luxrelay", instance="a", trouble="refill"}', values: "0x70 1x19"}
      - {series: 'luxrelay_trouble{job="luxrelay", instance="a", trouble="disk-full"}', values: "0x90"}
      - {series: 'luxrelay_disk_free_bytes{job="luxrelay", instance="a"}', values: "300x90"}
      - {series: 'luxrelay_disk_size_bytes{job="luxrelay", instance="a"}', values: "1000x90"}
      - {series: 'luxrelay_memory_used_bytes{job="luxrelay", instance="a"}', values: "740x90"}
      - {series: 'luxrelay_memory_limit_bytes{job="luxrelay", instance="a"}', values: "1000x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="a", le="100.0"}', values: "0+990x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="a", le="500.0"}', values: "0+999x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="a", le="1000.0"}', values: "0+1000x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="a", le="+Inf"}', values: "0+1000x90"}
      - {series: 'relay_message_latency_ms_count{job="luxrelay", instance="a"}', values: "0+1000x90"}
      - {series: 'relay_store_window_seconds{job="luxrelay", instance="a"}', values: "600x90"}
      - {series: 'luxrelay_store_evicted_total{job="luxrelay", instance="a"}', values: "5x90"}
      - {series: 'luxrelay_certificate_days_left{job="luxrelay", instance="a", setting="gateway.tls_certificate"}', values: "29x90"}
      - {series: 'luxrelay_certificate_days_left{job="luxrelay", instance="a", setting="sync.tls_peer_ca"}', values: "91x90"}
      - {series: 'luxrelay_certificate_valid{job="luxrelay", instance="a", setting="gateway.tls_certificate"}', values: "1x90"}
      - {series: 'luxrelay_certificate_files_refused{job="luxrelay", instance="a"}', values: "0x77 1x3 0x9"}
      - {series: 'luxrelay_store_lanes{job="luxrelay", instance="a"}', values: "700x90"}
      - {series: 'luxrelay_store_lanes_max{job="luxrelay", instance="a"}', values: "1000x90"}
      - {series: 'luxrelay_store_refused_total{job="luxrelay", instance="a"}', values: "5x90"}
      - {series: 'luxrelay_clock_moved_ms{job="luxrelay", instance="a"}', values: "0x90"}
      - {series: 'luxrelay_clock_offset_ms{job="luxrelay", instance="a"}', values: "-400x90"}
      - {series: 'luxrelay_clock_peers{job="luxrelay", instance="a"}', values: "12x90"}
      - {series: 'luxrelay_net_quiet_seconds{job="luxrelay", instance="a"}', values: "2x90"}
      - {series: 'luxrelay_round_ended_seconds{job="luxrelay", instance="a", round="retention"}', values: "60x90"}
      - {series: 'luxrelay_round_left_behind{job="luxrelay", instance="a", round="retention"}', values: "0x90"}
      - {series: 'luxrelay_gossip_busy_total{job="luxrelay", instance="a"}', values: "9x90"}
      - {series: 'relay_invalid_ratio{job="luxrelay", instance="a"}', values: "0.01x90"}
      - {series: 'relay_messages_received_total{job="luxrelay", instance="a"}', values: "0+1000x90"}
      - {series: 'luxrelay_catch_up_failures_total{job="luxrelay", instance="a"}', values: "3x90"}
      - {series: 'luxrelay_group_expired_total{job="luxrelay", instance="a", topic="/t", group="g"}', values: "3x90"}
      - {series: 'luxrelay_group_dead_letters_evicted_total{job="luxrelay", instance="a", topic="/t", group="g"}', values: "3x90"}
      - {series: 'luxrelay_group_parked_keys{job="luxrelay", instance="a", topic="/t", group="g"}', values: "0x90"}
      - {series: 'luxrelay_group_members{job="luxrelay", instance="a", topic="/t", group="g"}', values: "2x90"}
      - {series: 'luxrelay_group_oldest_age_seconds{job="luxrelay", instance="a", topic="/t", group="g"}', values: "200x90"}
      - {series: 'luxrelay_group_overdue_seconds{job="luxrelay", instance="a", topic="/t", group="g", member="w"}', values: "150x90"}
      - {series: 'luxrelay_resolved_lag_seconds{job="luxrelay", instance="a", source="north"}', values: "33x90"}
      - {series: 'luxrelay_member_delivered_timestamp_seconds{job="luxrelay", instance="a", member="north", peer="p"}', values: "-33+60x90"}
      - {series: 'luxrelay_resolved_last_loss_timestamp_seconds{job="luxrelay", instance="a", source="north"}', values: "60x90"}
      - {series: 'luxrelay_store_unread_evicted_total{job="luxrelay", instance="a"}', values: "0x90"}
    alert_rule_test:
      - {eval_time: 80m, alertname: RelayLatencyHigh}
      - {eval_time: 80m, alertname: RelayLatencyObjectiveMissed}
      - {eval_time: 80m, alertname: RelayFewPeers}
      - {eval_time: 80m, alertname: RelayAlone}
      - {eval_time: 80m, alertname: RelayDown}
      - {eval_time: 80m, alertname: RelayVanished}
      - {eval_time: 80m, alertname: RelayNotReady}
      - {eval_time: 80m, alertname: RelayRefusesService}
      - {eval_time: 80m, alertname: RelayDiskFails}
      - {eval_time: 80m, alertname: RelayDiskRunsOut}
      - {eval_time: 80m, alertname: RelayMemoryRunsOut}
      - {eval_time: 80m, alertname: RelayStoreDamaged}
      - {eval_time: 80m, alertname: CertificateExpiresSoon}
      - {eval_time: 80m, alertname: CertificateAboutToExpire}
      - {eval_time: 80m, alertname: CertificateInvalid}
      - {eval_time: 80m, alertname: CertificateFilesRefused}
      - {eval_time: 80m, alertname: RelayFillsUp}
      - {eval_time: 80m, alertname: RelayRefusesMessages}
      - {eval_time: 80m, alertname: RelayLanesRunOut}
      - {eval_time: 80m, alertname: RelayWindowShort}
      - {eval_time: 80m, alertname: RelayClockJumped}
      - {eval_time: 80m, alertname: RelayClockOff}
      - {eval_time: 80m, alertname: RelayIdentityShared}
      - {eval_time: 80m, alertname: RelayHearsNobody}
      - {eval_time: 80m, alertname: RelayRefusesMost}
      - {eval_time: 80m, alertname: RelayRoundsStandStill}
      - {eval_time: 80m, alertname: RelayBusy}
      - {eval_time: 80m, alertname: RelayInvalidMessages}
      - {eval_time: 80m, alertname: RelayCatchUpFails}
      - {eval_time: 80m, alertname: GroupLosesMessages}
      - {eval_time: 80m, alertname: GroupLosesDeadLetters}
      - {eval_time: 80m, alertname: GroupHasParkedKeys}
      - {eval_time: 80m, alertname: GroupHasNoMembers}
      - {eval_time: 80m, alertname: GroupIsBlocked}
      - {eval_time: 80m, alertname: GroupJobHangs}
      - {eval_time: 80m, alertname: GroupFallsBehind}
      - {eval_time: 80m, alertname: ArchiveFallsBehind}
      - {eval_time: 80m, alertname: ResolvedTimeStalls}
      - {eval_time: 80m, alertname: PeriodsCannotClose}
      - {eval_time: 80m, alertname: MemberLacksOurMessages}
      - {eval_time: 80m, alertname: MessagesMayBeLost}
  - name: a relay in trouble
    interval: 1m
    input_series:
      - {series: 'up{job="luxrelay", instance="b"}', values: "0x90"}
      - {series: 'relay_peer_count{job="luxrelay", instance="b"}', values: "0x90"}
      - {series: 'luxrelay_peers_configured{job="luxrelay", instance="b"}', values: "2x90"}
      - {series: 'luxrelay_ready{job="luxrelay", instance="b"}', values: "0x90"}
      - {series: 'luxrelay_store_damaged{job="luxrelay", instance="b"}', values: "1x90"}
      - {series: 'luxrelay_service_refused{job="luxrelay", instance="b", service="publish"}', values: "1x90"}
      - {series: 'luxrelay_trouble{job="luxrelay", instance="b", trouble="disk-full"}', values: "1x90"}
      - {series: 'luxrelay_trouble{job="luxrelay", instance="b", trouble="periods-unknown"}', values: "1x90"}
      - {series: 'luxrelay_disk_free_bytes{job="luxrelay", instance="b"}', values: "400-2x90"}
      - {series: 'luxrelay_disk_size_bytes{job="luxrelay", instance="b"}', values: "1000x90"}
      - {series: 'luxrelay_memory_used_bytes{job="luxrelay", instance="b"}', values: "760x90"}
      - {series: 'luxrelay_memory_limit_bytes{job="luxrelay", instance="b"}', values: "1000x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="b", le="500.0"}', values: "0+900x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="b", le="1000.0"}', values: "0+950x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="b", le="5000.0"}', values: "0+1000x90"}
      - {series: 'relay_message_latency_ms_bucket{job="luxrelay", instance="b", le="+Inf"}', values: "0+1000x90"}
      - {series: 'relay_message_latency_ms_count{job="luxrelay", instance="b"}', values: "0+1000x90"}
      - {series: 'relay_store_window_seconds{job="luxrelay", instance="b"}', values: "120x90"}
      - {series: 'luxrelay_store_evicted_total{job="luxrelay", instance="b"}', values: "0+10x90"}
      - {series: 'luxrelay_certificate_days_left{job="luxrelay", instance="b", setting="gateway.tls_certificate"}', values: "2.5x90"}
      - {series: 'luxrelay_certificate_valid{job="luxrelay", instance="b", setting="sync.tls_certificate"}', values: "0x90"}
      - {series: 'luxrelay_certificate_files_refused{job="luxrelay", instance="b"}', values: "1x90"}
      - {series: 'luxrelay_store_fullest_ratio{job="luxrelay", instance="b"}', values: "0.71x90"}
      - {series: 'luxrelay_store_lanes{job="luxrelay", instance="b"}', values: "701x90"}
      - {series: 'luxrelay_store_lanes_max{job="luxrelay", instance="b"}', values: "1000x90"}
      - {series: 'luxrelay_store_refused_total{job="luxrelay", instance="b"}', values: "0+1x90"}
      - {series: 'luxrelay_clock_moved_ms{job="luxrelay", instance="b"}', values: "90000x90"}
      - {series: 'luxrelay_clock_offset_ms{job="luxrelay", instance="b"}', values: "-300000x90"}
      - {series: 'luxrelay_identity_clashes{job="luxrelay", instance="b", kind="own_identity"}', values: "1x90"}
      - {series: 'luxrelay_clock_peers{job="luxrelay", instance="b"}', values: "5x90"}
      - {series: 'luxrelay_net_quiet_seconds{job="luxrelay", instance="b"}', values: "0+60x90"}
      - {series: 'luxrelay_refused_share{job="luxrelay", instance="b", reason="timestamp_invalid"}', values: "0.9x90"}
      - {series: 'luxrelay_round_ended_seconds{job="luxrelay", instance="b", round="catch-up"}', values: "0+60x90"}
      - {series: 'luxrelay_gossip_busy_total{job="luxrelay", instance="b"}', values: "0+9x90"}
      - {series: 'relay_invalid_ratio{job="luxrelay", instance="b"}', values: "0.5x90"}
      - {series: 'relay_messages_received_total{job="luxrelay", instance="b"}', values: "0+1000x90"}
      - {series: 'luxrelay_catch_up_failures_total{job="luxrelay", instance="b"}', values: "0+1x90"}
      - {series: 'luxrelay_group_expired_total{job="luxrelay", instance="b", topic="/t", group="g"}', values: "0+1x90"}
      - {series: 'luxrelay_group_dead_letters_evicted_total{job="luxrelay", instance="b", topic="/t", group="g"}', values: "0+1x90"}
      - {series: 'luxrelay_group_parked_keys{job="luxrelay", instance="b", topic="/t", group="g"}', values: "1x90"}
      - {series: 'luxrelay_group_due{job="luxrelay", instance="b", topic="/t", group="g"}', values: "5x90"}
      - {series: 'luxrelay_group_members{job="luxrelay", instance="b", topic="/t", group="g"}', values: "0x90"}
      - {series: 'luxrelay_group_peer_members{job="luxrelay", instance="b", topic="/t", group="g"}', values: "0x90"}
      - {series: 'luxrelay_group_blocked{job="luxrelay", instance="b", topic="/t", group="g"}', values: "1x90"}
      - {series: 'luxrelay_group_overdue_seconds{job="luxrelay", instance="b", topic="/t", group="g", member="w"}', values: "120+60x90"}
      - {series: 'luxrelay_group_members{job="luxrelay", instance="b", topic="/t", group="slow"}', values: "2x90"}
      - {series: 'luxrelay_group_oldest_age_seconds{job="luxrelay", instance="b", topic="/t", group="slow"}', values: "0+60x90"}
      - {series: 'luxrelay_resolved_lag_seconds{job="luxrelay", instance="b", source="north"}', values: "33+60x90"}
      - {series: 'luxrelay_member_delivered_timestamp_seconds{job="luxrelay", instance="b", member="north", peer="p"}', values: "60x90"}
      - {series: 'luxrelay_resolved_last_loss_timestamp_seconds{job="luxrelay", instance="b", source="north"}', values: "0+60x90"}
      - {series: 'luxrelay_store_unread_evicted_total{job="luxrelay", instance="b"}', values: "0+1x90"}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", instance="b"})
        eval_time: 80m
        exp_samples: [{labels: "{}", value: 40}]
  - name: a hung job is one alert, which names the worker
    interval: 1m
    input_series:
      - {series: 'luxrelay_group_members{job="luxrelay", instance="c", topic="/t", group="g"}', values: "1x20"}
      - {series: 'luxrelay_group_oldest_age_seconds{job="luxrelay", instance="c", topic="/t", group="g"}', values: "0+60x20"}
      - {series: 'luxrelay_group_overdue_seconds{job="luxrelay", instance="c", topic="/t", group="g", member="packer-1.7.0a1b"}', values: "_x2 120+60x18"}
    alert_rule_test:
      - {eval_time: 4m, alertname: GroupJobHangs}
      - {eval_time: 10m, alertname: GroupFallsBehind}
      - eval_time: 10m
        alertname: GroupJobHangs
        exp_alerts:
          - exp_labels: {severity: ticket, job: luxrelay, instance: c, topic: /t, group: g, member: packer-1.7.0a1b}
            exp_annotations:
              summary: "packer-1.7.0a1b has held a job of the group g for 10m 0s"
              action: "the dashboard shows the job; unless that worker has paused for its URL, restart it, and give its handler a time limit"

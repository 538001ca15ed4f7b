# Alert rules for relays, LP-6491's objectives first. `promtool check rules` and `promtool test rules`
# run in `make test-all`; the names of the metrics are compared with docs/reference/metrics.md.
groups:
  - name: luxrelay-objectives
    rules:
      - alert: RelayLatencyHigh
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(relay_message_latency_ms_bucket[5m]))) > 1000
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: the slowest 1 % of messages takes over a second"
          action: "look at luxrelay_gossip_pending and the CPU; a peer's clock that is off shows here too"
      - alert: RelayLatencyObjectiveMissed
        expr: |
          1 - sum by (instance) (rate(relay_message_latency_ms_bucket{le=~"500|500.0"}[1h]))
            / sum by (instance) (rate(relay_message_latency_ms_count[1h])) > 0.01
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: over 1 % of an hour's messages took more than 500 ms"
          action: "compare with the other relays; if all are slow, the senders or the network are"
      - alert: RelayFewPeers
        expr: relay_peer_count < clamp_max(luxrelay_peers_configured, 10)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} peers"
          action: "start the peers that are down, check the firewall, or take a peer that is gone out of gossip.peers"
      - alert: RelayAlone
        expr: relay_peer_count == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no peers"
          action: "messages are stored but not spread; check the network and luxrelay_net_dials_failed_total"
  - name: luxrelay-health
    rules:
      - alert: RelayDown
        expr: up{job="luxrelay"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: "look at the process and its last log line; nothing that it acknowledged is lost"
      # A discovered target that vanishes, such as a deleted pod, has no series `up` that could be 0.
      # Where one Prometheus watches several clusters, the label `cluster` tells their targets apart.
      - alert: RelayVanished
        expr: |
          absent(up{job="luxrelay"}) or (
            count by (cluster) (up{job="luxrelay"}) <= max by (cluster) (luxrelay_peers_configured{job="luxrelay"})
              and count by (cluster) (up{job="luxrelay"}) < max_over_time(count by (cluster) (up{job="luxrelay"})[7d:5m])
          ) or (
            max_over_time(count by (cluster) (up{job="luxrelay", cluster!=""})[7d:5m])
              unless count by (cluster) (up{job="luxrelay"})
          )
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "a relay is no longer among the targets of Prometheus"
          action: "look for a pod that was deleted or cannot be scheduled; take a relay that is gone for good out of gossip.peers"
      - alert: RelayNotReady
        expr: luxrelay_ready == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          action: "/healthz says why; a large store may still be refilling. Stop no other relay meanwhile"
      - alert: RelayRefusesService
        expr: count by (job, instance) (luxrelay_service_refused == 1) unless on (job, instance) luxrelay_trouble{trouble="refill"} == 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value }} of its services"
          action: "/healthz names the trouble and its remedy. Stop no other relay meanwhile"
      - alert: RelayDiskFails
        expr: luxrelay_trouble{trouble=~"disk-.*|data-folder"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot store messages: {{ $labels.trouble }}"
          action: "/healthz has the remedy; the relay returns to service by itself"
      - alert: RelayDiskRunsOut
        expr: luxrelay_disk_free_bytes < 0.15 * luxrelay_disk_size_bytes or (predict_linear(luxrelay_disk_free_bytes[1h], 6 * 3600) < 0 and luxrelay_disk_free_bytes < 0.4 * luxrelay_disk_size_bytes)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: its disk is nearly full, or will be within six hours"
          action: "free or add space, or lower store.max_storage_bytes"
      - alert: RelayMemoryRunsOut
        expr: luxrelay_memory_used_bytes >= 0.75 * luxrelay_memory_limit_bytes
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses three quarters of its memory, and refuses publishers at 90 %"
          action: "give it more memory, or lower store.lanes_max, store.hot_bytes_max or gateway.subscribers_max"
      - alert: RelayStoreDamaged
        expr: luxrelay_store_damaged == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has a damaged store"
          action: "check the disk, then run luxrelay node repair"
      - alert: CertificateExpiresSoon
        expr: |
          min by (instance) (
            (luxrelay_certificate_days_left < 28 or luxrelay_certificate_days_left{setting=~".*_ca"} < 90)
              unless luxrelay_certificate_lifetime_left_ratio >= 0.25
          )
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses a certificate with {{ $value | humanize }} days left"
          action: "luxrelay cluster renew, and copy the files to the relays; see docs/how-to/certificates.md"
      - alert: CertificateAboutToExpire
        expr: min by (instance) (luxrelay_certificate_days_left >= 0 unless luxrelay_certificate_lifetime_left_ratio >= 0.1) < 3
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} uses a certificate with {{ $value | humanize }} days left"
          action: "luxrelay cluster renew, and copy the files to the relays; those of a cluster expire together"
      - alert: CertificateInvalid
        expr: min by (instance) (luxrelay_certificate_valid) == 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} uses a certificate that has expired or is not valid yet"
          action: "/healthz names it; check the clock, then luxrelay cluster renew. No restart is needed"
      - alert: CertificateFilesRefused
        expr: luxrelay_certificate_files_refused == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not use its changed TLS files"
          action: "/healthz says why; correct them before the relay is restarted"
      - alert: RelayFillsUp
        expr: luxrelay_store_fullest_ratio > 0.7
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of a limit at which it refuses publishers"
          action: "/healthz names it; raise the limit, shorten ttl_ms, or let the topic evict (when_full)"
      - alert: RelayRefusesMessages
        expr: sum by (instance) (rate(luxrelay_store_refused_total[5m])) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses messages for want of room"
          action: "raise store.max_storage_bytes or the namespace's quota, or let it evict (when_full)"
      - alert: RelayLanesRunOut
        expr: luxrelay_store_lanes > 0.7 * luxrelay_store_lanes_max
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize }} lanes with messages, and is near its limit"
          action: "raise store.lanes_max, or give short-lived publishers a key file"
      - alert: RelayWindowShort
        expr: relay_store_window_seconds < 300 and on (instance) sum by (instance) (rate(luxrelay_store_evicted_total[10m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} forgets messages after {{ $value | humanizeDuration }}"
          action: "the store is too small for the rate; see docs/how-to/sizing.md"
      - alert: RelayRoundsStandStill
        expr: luxrelay_round_ended_seconds > 900 or luxrelay_round_left_behind > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: no {{ $labels.round }} came to its end for a while"
          action: "see rounds in /status and the log; a peer or the disk does not answer; restart the node if threads hang"
      - alert: RelayClockJumped
        expr: luxrelay_clock_moved_ms != 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: the wall clock has jumped by {{ $value }} ms; deletion is paused"
          action: "mend the clock; deletion goes on by itself when it is right again"
      - alert: RelayClockOff
        expr: abs(luxrelay_clock_offset_ms) > 5000 and luxrelay_clock_peers > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: its clock is {{ $value }} ms from the median of its peers'"
          action: "set the clock and keep it by NTP; above 30 s the relay is not ready and others refuse what it publishes"
      - alert: RelayIdentityShared
        expr: luxrelay_identity_clashes{kind="own_identity"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: another node runs with its identity"
          action: "/healthz says where; stop one of the two, or give it a new identity.pem"
      - alert: RelayHearsNobody
        expr: luxrelay_net_quiet_seconds > 15
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: no byte of any peer came for {{ $value }} s"
          action: "look at its network and firewall; it is not ready, and what is published to it stays there"
      - alert: RelayRefusesMost
        expr: luxrelay_refused_share > 0.5
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of what peers send is refused for {{ $labels.reason }}"
          action: "timestamp_invalid: a clock; invalid_namespace: the namespaces of the file; policy_violation: the policy; network: node.network, here or there"
      - alert: RelayBusy
        expr: rate(luxrelay_gossip_busy_total[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} ignores messages it has no time for"
          action: "more cores, or a smaller gossip.inbox_max on a machine that should not fall behind"
      - alert: RelayInvalidMessages
        expr: relay_invalid_ratio > 0.05 and rate(relay_messages_received_total[10m]) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanizePercentage }} of what it judges"
          action: "/status names the peers that send it; ban them"
      - alert: RelayCatchUpFails
        expr: rate(luxrelay_catch_up_failures_total[10m]) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot catch up from a peer"
          action: "the log names the peer; take it from sync.peers if it is gone for good"
      - alert: GroupLosesMessages
        expr: increase(luxrelay_group_expired_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "messages expired at {{ $labels.instance }} before the group {{ $labels.group }} had handled them"
          action: "luxrelay group list; add members, raise the topic's ttl_ms, or delete the group if nobody uses it"
      - alert: GroupLosesDeadLetters
        expr: increase(luxrelay_group_dead_letters_evicted_total[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has evicted dead letters of the group {{ $labels.group }}, which cannot be put back"
          action: "put the others back with luxrelay group retry, and raise their topic's quota_bytes"
      - alert: GroupHasParkedKeys
        expr: luxrelay_group_parked_keys > 0
        labels: {severity: ticket}
        annotations:
          summary: "the group {{ $labels.group }} has parked keys, whose later jobs wait until they expire"
          action: "luxrelay group dead-letters; then retry or skip each"
      - alert: GroupHasNoMembers
        expr: luxrelay_group_due > 0 and luxrelay_group_members == 0 and luxrelay_group_peer_members == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the group {{ $labels.group }} has a backlog at {{ $labels.instance }} and no members"
          action: "luxrelay group list; start its workers before the messages expire, or delete the group"
      - alert: GroupIsBlocked
        expr: luxrelay_group_blocked > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the group {{ $labels.group }} at {{ $labels.instance }} can neither deliver nor finish a message"
          action: "luxrelay group list names the message and the cause: a missing payload, or a dead-letter topic that refuses"
      - alert: GroupJobHangs
        expr: luxrelay_group_overdue_seconds > 300
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} has held a job of the group {{ $labels.group }} for {{ $value | humanizeDuration }}"
          action: "the dashboard shows the job; unless that worker has paused for its URL, restart it, and give its handler a time limit"
      # Half of the default time to live. Raise it for a queue whose jobs may wait longer.
      - alert: GroupFallsBehind
        expr: luxrelay_group_oldest_age_seconds > 300 and luxrelay_group_members > 0 unless on (instance, topic, group) (luxrelay_group_overdue_seconds or luxrelay_group_blocked > 0)
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "the oldest job of the group {{ $labels.group }} at {{ $labels.instance }} is {{ $value | humanizeDuration }} old"
          action: "luxrelay group list; add workers before the jobs expire"
      # Healthy is 30 to 40 s. Messages are lost once it reaches the time to live, 600 s by default.
      - alert: ResolvedTimeStalls
        expr: luxrelay_resolved_lag_seconds > 180
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} may lack the last {{ $value | humanizeDuration }} of the messages of {{ $labels.source }}"
          action: "luxrelay consortium status; start or remove a relay that is down, or end the refusal that /healthz names"
      - alert: PeriodsCannotClose
        expr: luxrelay_trouble{trouble="periods-unknown"} == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} cannot tell whether a period is complete"
          action: "/healthz names the cause; finish the restarts of a changed cluster, or upgrade the relay that it names"
      - alert: MemberLacksOurMessages
        expr: time() - max without (peer) (luxrelay_member_delivered_timestamp_seconds) > 180
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.member }} may lack the last {{ $value | humanizeDuration }} of the messages of {{ $labels.instance }}"
          action: "luxrelay consortium status; check that all of this firm's relays run, then ask that member"
      - alert: MessagesMayBeLost
        expr: time() - luxrelay_resolved_last_loss_timestamp_seconds < 900
        labels: {severity: ticket}
        annotations:
          summary: "messages of {{ $labels.source }} may never have reached {{ $labels.instance }}"
          action: "luxrelay resolved '**' --since today names topics, period and reason; have them published again"
      - alert: ArchiveFallsBehind
        expr: increase(luxrelay_store_unread_evicted_total[15m]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has forgotten messages that no archive had read"
          action: "the archive's ingest stands still or is too slow; they may be on other relays: luxrelay archive audit"

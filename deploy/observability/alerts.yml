# Alerts for Holdfast. Checked by `promtool check rules`, and by alerts_test.yml with `promtool test rules`.
#
# One cause fires one critical alert. A consequence is suppressed while the alert of its cause is firing, and for a
# minute afterwards, in which the services recover. A pending alert can only delay it, so no lasting fault is suppressed
# without a page. A cause must come earlier in this file than its consequences, and must not fire later. Each `for` is
# rounded up to whole evaluations, so 3s and 5s are the same delay.
#
# Routes match alerts by name, so a released name fires for every input for which it once did. While its critical rule
# is suppressed or pending, it fires as a warning. tests/releases/test_alerts.py compares the releases.
#
# Each runbook_url leads to docs/alerts.md where the package installs it. If you serve that page, replace the prefix.
groups:
  - name: holdfast
    interval: 5s  # Prometheus's default of 1 m would delay every alert
    rules:
      # --- The hosts of each target ---

      # A target that is down has only the labels of its configuration, so the hosts that it has reported are kept.
      - record: holdfast:target_host:reported
        expr: |
          group by (instance, address, host) (label_replace(
            holdfast_health{component="NATS", state="healthy"} or holdfast_service_up
              or up{job="holdfast", host!=""} or holdfast_pcie_health{host!=""},
            "address", "$1", "instance", "(.*):.*"
          ))
          or on (instance) (holdfast:target_host:reported and on (instance) up{job="holdfast"})

      # The web UI and node_exporter report no host. They belong to the one at their address, if there is only one.
      - record: holdfast:target_host
        expr: |
          group by (instance, host) (
            holdfast:target_host:reported
            or on (instance)
              label_replace(
                group by (instance) (up{job="holdfast"} or holdfast_pcie_health), "address", "$1", "instance", "(.*):.*"
              )
              * on (address) group_left (host) (
                group by (address, host) (holdfast:target_host:reported)
                and on (address) count by (address) (group by (address, host) (holdfast:target_host:reported)) == 1
              )
          )

      # --- Causes: the disk, a process, NATS ---

      # NATS is restarted on a full disk, and the fabric exits when its reserve is used up. Their last samples then count.
      - alert: HoldfastDiskFault
        expr: |
          group by (host) (
            holdfast_disk_fault == 1
            or max_over_time(holdfast_disk_fault{component="NATS"}[15s]) == 1
            or last_over_time(holdfast_disk_fault{component="ledger"}[1h]) == 1
              unless on (host) holdfast_disk_fault{component="ledger"}
          )
        for: 3s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: the disk of Holdfast's records is full or cannot be written"
          description: >-
            Recoveries stop when its reserve is used up. Run `holdfast doctor --host {{ $labels.host }}` for the reason,
            and free space on {{ $labels.host }}.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdiskfault

      # A host that has several targets, all of which are down.
      - alert: HoldfastServiceDown
        expr: |
          count by (host) (holdfast:target_host and on (instance) up{job="holdfast"} == 0) > 1
          unless on (host) (holdfast:target_host and on (instance) up{job="holdfast"} == 1)
        for: 5s
        labels: {severity: critical, service: all}
        annotations:
          summary: "{{ $labels.host }} is down: none of its services responds"
          description: >-
            Check that the host runs and can be reached. Then run `systemctl list-units --all 'holdfast*'` on
            {{ $labels.host }}.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastservicedown

      # The targets of such a host. They return one after another.
      - record: holdfast:target_of_down_host
        expr: |
          group by (instance) (
            holdfast:target_host and on (host) (
              ALERTS{alertname="HoldfastServiceDown", service="all"}
              or max_over_time(ALERTS{alertname="HoldfastServiceDown", service="all", alertstate="firing"}[1m])
            )
          )

      # The targets that are down or have just returned. The services behind them may still be starting.
      - record: holdfast:target_outage
        expr: |
          holdfast:target_of_down_host
          or group by (instance) (
            max_over_time(ALERTS{alertname="HoldfastServiceDown", severity="critical", instance!="", endpoint="", alertstate="firing"}[1m])
          )

      # 5 s outlast a restart. With prometheus.yml, this rule and the next fire within 15 s.
      - alert: HoldfastServiceDown
        expr: |
          (
            up{job="holdfast"} == 0 unless on (instance) holdfast:target_of_down_host
            or holdfast_service_up == 0 unless on (instance) holdfast:target_outage
          )
          unless on (instance, service) label_replace(
            holdfast:target_host and on (host) max_over_time(
              ALERTS{alertname="HoldfastDiskFault", alertstate="firing"}[1m]
            ),
            "service", "fabric", "", ""
          )
        for: 5s
        labels: {severity: critical}
        annotations: &service_down
          summary: "{{ $labels.service }} on {{ or $labels.host $labels.instance }} is down"
          description: >-
            Its metrics cannot be read. Run `journalctl -n 20 -u 'holdfast*{{ $labels.service }}*'` on
            {{ or $labels.host $labels.instance }} to see why it has stopped.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastservicedown

      # NATS stores nothing for a service that is connected, or several services are running and none is connected. The
      # web UI does not count, because it may use a hub.
      # On a full disk, NATS is restarted before any service reports the disk fault, so this alert could fire first.
      # A pending HoldfastDiskFault therefore resets this alert's delay. The disk fault may be brief, so the delay is
      # reset at most once a minute, and never after this alert has fired.
      - alert: HoldfastCannotRecover
        expr: |
          (
            group by (host) (
              holdfast_health{component="NATS", state=~"failed|unknown"} == 1
              unless on (instance, endpoint, service) holdfast_bus_connected == 0
            )
            or sum by (host) (
              holdfast:target_host * on (instance) group_left count by (instance) (holdfast_bus_connected{service!="page"})
            ) > 1
              unless on (host) (holdfast:target_host and on (instance) holdfast_bus_connected{service!="page"} == 1)
          )
          and on (host) (holdfast:target_host unless on (instance) (holdfast:target_outage or holdfast_pcie_health))
          unless on (host) max_over_time(ALERTS{alertname="HoldfastDiskFault", alertstate="firing"}[1m])
          unless on (host) (
            ALERTS{alertname="HoldfastDiskFault"}
            unless on (host) max_over_time(ALERTS{alertname="HoldfastDiskFault"}[1m] offset 1s)
            unless on (host) ALERTS{alertname="HoldfastCannotRecover", severity="critical", component="NATS", alertstate="firing"}
          )
        for: 5s
        labels: {severity: critical, component: NATS}
        annotations:
          summary: "{{ $labels.host }}: NATS is down or stores nothing, so no recovery can run"
          description: Run `journalctl -n 20 -u holdfast-nats` on {{ $labels.host }}, or read the log of its remote NATS server.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcannotrecover

      - alert: HoldfastCannotRecover
        expr: |
          group by (host) (
            holdfast_health{component="ledger", state=~"failed|unknown"} == 1 unless on (instance) holdfast:target_outage
          )
          unless on (host) max_over_time(ALERTS{alertname="HoldfastDiskFault", alertstate="firing"}[1m])
        for: 10s
        labels: {severity: critical, component: ledger}
        annotations: &cannot_recover
          summary: "{{ $labels.host }}: {{ $labels.component }} cannot do its part of a recovery"
          description: Run `holdfast doctor --host {{ $labels.host }}` for the reason and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcannotrecover

      - alert: HoldfastBusDisconnected
        expr: |
          holdfast_bus_connected == 0
          unless on (instance) holdfast:target_outage
          unless on (instance) (
            holdfast:target_host and on (host) (
              max_over_time(ALERTS{alertname="HoldfastDiskFault", alertstate="firing"}[1m])
              or max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", component="NATS", alertstate="firing"}[1m])
            )
          )
        for: 15s
        labels: {severity: critical}
        annotations: &disconnected
          summary: "{{ $labels.service }} on {{ or $labels.host $labels.instance }} is not connected to NATS"
          description: >-
            It cannot receive or handle events. Run `journalctl -n 20 -u 'holdfast*{{ $labels.service }}*'` on
            {{ or $labels.host $labels.instance }} to see why.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastbusdisconnected

      # The components for which one of the alerts above is firing, or was within a minute.
      - record: holdfast:cause
        expr: |
          group by (host, component) (
            label_replace(
              max_over_time(ALERTS{alertname="HoldfastDiskFault", alertstate="firing"}[1m]), "component", "disk", "", ""
            )
            or max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", component=~"NATS|ledger", alertstate="firing"}[1m])
            or label_join(
              max_over_time(ALERTS{alertname=~"HoldfastServiceDown|HoldfastBusDisconnected", severity="critical", host!="", alertstate="firing"}[1m])
              or holdfast:target_host * on (instance) group_left (service) topk by (instance) (1, max_over_time(
                ALERTS{alertname=~"HoldfastServiceDown|HoldfastBusDisconnected", severity="critical", host="", alertstate="firing"}[1m]
              )),
              "component", "", "service"
            )
          )

      # --- Services that run, but cannot work ---

      - alert: HoldfastCannotRecover
        expr: |
          group by (host) (
            holdfast_health{component="fabric", state=~"failed|unknown"} == 1 unless on (instance) holdfast:target_outage
          )
          unless on (host) holdfast:cause{component=~"disk|NATS|ledger|machine|fabric"}
        for: 15s
        labels: {severity: critical, component: fabric}
        annotations: *cannot_recover

      # An instance that is down or disconnected explains its own failure, but not that of another one of its service.
      - alert: HoldfastCannotRecover
        expr: |
          group by (host, component) (
            holdfast_health{state=~"failed|unknown", component!~"NATS|ledger|fabric|cards|.*:.*"} == 1
            unless on (instance) holdfast:target_outage
            unless on (instance, endpoint) max_over_time(
              ALERTS{alertname=~"HoldfastServiceDown|HoldfastBusDisconnected", severity="critical", instance!="", alertstate="firing"}[1m]
            )
          )
          unless on (host) holdfast:cause{component=~"disk|NATS|ledger|machine|fabric"}
          unless on (host) max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", component="fabric", alertstate="firing"}[1m])
        for: 20s
        labels: {severity: critical}
        annotations: *cannot_recover

      # Longer than a failover to a standby, which takes up to 7 s.
      - alert: HoldfastUnowned
        expr: |
          max by (host, service) (holdfast_owner) == 0
          unless on (host) holdfast:cause{component=~"all|disk|NATS"}
          unless on (host, service) label_join(
            max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", alertstate="firing"}[1m]), "service", "", "component"
          )
          unless on (host, service) (
            label_join(holdfast:cause, "service", "", "component") unless on (host, service) holdfast_standby == 1
          )
        for: 30s
        labels: {severity: critical}
        annotations: &unowned
          summary: "{{ $labels.host }}: no {{ $labels.service }} instance is active"
          description: Instances are running, but none owns the host. Run `holdfast doctor --host {{ $labels.host }}`.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastunowned

      - alert: HoldfastDegraded
        expr: max by (host, component) (holdfast_health{state="degraded", component!~"cards|.*:.*"}) == 1
        for: 5s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: {{ $labels.component }} is degraded"
          description: >-
            A disk is nearly full, events are not stored, the ledger was deleted, or no slot is protected. Run
            `holdfast doctor --host {{ $labels.host }}` for the reason.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdegraded

      # An instance also waits as a standby after its restart, but then none is active.
      - record: holdfast:has_standby
        expr: |
          group by (host, service) (holdfast_standby > 0) and on (host, service) holdfast_owner > 0

      # A service that has had a standby within a day is expected to have one.
      - alert: HoldfastStandbyMissing
        expr: |
          max_over_time(holdfast:has_standby[1d])
          unless on (host, service) sum by (host, service) (holdfast_standby) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: no {{ $labels.service }} standby"
          description: >-
            If the active instance fails, no other instance can take over. `holdfast status --host {{ $labels.host }}`
            lists the instances.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfaststandbymissing

      - alert: HoldfastFactsNotStored
        expr: min_over_time(holdfast_facts_pending[1m]) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} on {{ or $labels.host $labels.instance }}: events are not being stored"
          description: Events have been queued for the stream PCIE_FACTS for over a minute. They may be lost if the service exits.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastfactsnotstored

      # The ledger is compacted above 16 MiB. It grows further only while compaction is blocked or the disk fails.
      - alert: HoldfastLedgerGrows
        expr: holdfast_ledger_bytes > 64 * 1024 * 1024
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: the fabric's ledger has grown to {{ $value | humanize1024 }}B"
          description: Its compaction is blocked. Run `holdfast doctor --host {{ $labels.host }}` to check its disk.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastledgergrows

      # --- Masks and leases ---

      # A coordinator takes over an expired lease within 4/3 of its TTL, so twice the TTL means that none did.
      - alert: HoldfastMaskOutlivesLease
        expr: |
          holdfast_lease_silent_seconds > 2 * holdfast_lease_allowed_seconds
          and on (host, lease) holdfast_mask_age_seconds
          unless on (host) holdfast:cause{component=~"all|disk|NATS|ledger|machine|fabric"}
          unless on (host) (
            holdfast:cause{component="coordinator"} unless on (host) holdfast_owner{service="coordinator"} == 1
          )
          unless on (host) max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", component=~"fabric|coordinator", alertstate="firing"}[1m])
        for: 15s
        labels: {severity: critical}
        annotations: &expired_mask
          summary: "{{ $labels.host }} {{ $labels.port }}: masked under an expired lease"
          description: >-
            The holder of lease {{ $labels.lease }} has sent no heartbeat for {{ $value | humanizeDuration }}, and no
            coordinator has taken over. Hotplug events on this port are not handled. Run
            `holdfast lease show {{ $labels.lease }} --host {{ $labels.host }}`.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastmaskoutliveslease

      # The fabric polls every 30 s, and counts a slot that is masked without a lease in two consecutive polls.
      - alert: HoldfastOrphanMask
        expr: holdfast_orphan_masks > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: {{ $value }} slots are masked without a lease"
          description: >-
            A tool may have masked them and exited. If none is running, run
            `holdfast audit --fix --host {{ $labels.host }}` to verify and unmask them.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastorphanmask

      # A device may take 60 s to be ready, and so may each callback of its driver. A hold has no fixed limit.
      - alert: HoldfastMaskLong
        expr: holdfast_mask_age_seconds{cause!="hold"} > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} {{ $labels.port }}: masked for {{ $value | humanizeDuration }}"
          description: >-
            The {{ $labels.cause }} lease {{ $labels.lease }} is still open. Run
            `holdfast timeline {{ $labels.lease }} --host {{ $labels.host }}` to see what it is waiting for.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastmasklong

      # Every failover causes one or two. More indicate a client with a stale or foreign fencing token.
      - alert: HoldfastRefusals
        expr: |
          sum by (host, reason) (
            increase(holdfast_fence_refusals_total{reason=~"fenced|role|unmasked|outside|unknown_lease|policy"}[5m])
          ) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: commands refused ({{ $labels.reason }})"
          description: >-
            {{ $value | humanize }} in five minutes. A fenced lease holder is still sending commands, or a client
            is using the wrong credential. `holdfast history --since 10m --verbose --host {{ $labels.host }}` shows the
            role and the command.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastrefusals

      # --- Devices ---

      - alert: HoldfastQuarantine
        expr: holdfast_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }} {{ $labels.port }}: quarantined"
          description: >-
            Recovery failed or ran too often. `holdfast quarantine list --host {{ $labels.host }}` shows the reason and
            the slot. Power the slot off before you reseat or replace the card.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastquarantine

      # The failed devices below a failed switch. The monitor reports none while it restarts. The window is shorter
      # than the alert's delay, so that one sample cannot page.
      - record: holdfast:failed_with_switch
        expr: |
          group by (host, component, switch) (holdfast_failed_with_switch or max_over_time(holdfast_failed_with_switch[20s]))
          and on (host, component) holdfast_health{state="failed"} == 1

      # Longer than the second stage usually needs to restart a driver. A quarantine has its own alert, also while the
      # fabric is down, and function 0 stands for the other functions of a card. Its device number is 0, unlike
      # that of a group of root ports.
      - alert: HoldfastDeviceFailed
        expr: |
          (
            max by (host, component) (holdfast_health{component=~".*:.*", state="failed"}) == 1
            unless on (host, component) holdfast:failed_with_switch
            or group by (host, component) (
              label_join(group by (host, switch) (holdfast:failed_with_switch), "component", "", "switch")
            )
          )
          unless on (host, component) label_join(holdfast_quarantined, "component", "", "port")
          unless on (host, component) label_join(
            holdfast_quarantined_function
            or last_over_time(holdfast_quarantined_function[1h]) unless on (host) holdfast_orphan_masks,
            "component", "", "function"
          )
          unless on (host, component) (
            label_replace(holdfast_health{component=~".*:00\\.[1-7]", state="failed"}, "device", "$1", "component", "(.*)\\..")
            and on (host, device)
            label_replace(holdfast_health{component=~".*:.*\\.0", state="failed"}, "device", "$1", "component", "(.*)\\..")
          )
        for: 30s
        labels: {severity: critical}
        annotations: &device_failed
          summary: "{{ $labels.host }}: the device at {{ $labels.component }} has failed or is lost"
          description: >-
            Run `holdfast doctor --host {{ $labels.host }}` for the reason and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicefailed

      # The worst fault in the registers, which only the monitor reads. `check --textfile` has alerts of its own for them.
      - record: holdfast:monitored_device
        expr: |
          max by (host, component, state) (holdfast_host_health{component=~".*:.*"})
          unless on (host, state) holdfast_health{component=~".*:.*"}
          unless on (host) (holdfast:target_host and on (instance) holdfast_pcie_health)

      # Longer than the fabric needs to count a mask, and than every `for` above.
      - alert: HoldfastDeviceFailed
        expr: |
          max by (host, component) (holdfast:monitored_device{state="failed"})
          unless on (host) max_over_time(ALERTS{severity="critical", source="", alertstate="firing"}[1m])
        for: 65s
        labels: {severity: critical, source: monitor}
        annotations: *device_failed

      # A card that may only have been pulled, whose state is unknown, or whose quarantine or switch has paged.
      - alert: HoldfastDeviceFailed
        expr: |
          (
            max by (host, component) (holdfast_health{component=~".*:.*", state=~"degraded|unknown"}) == 1
            unless on (host, component) holdfast_health{state="failed"}
          )
          or max by (host, component) (holdfast_health{component=~".*:.*"}) == 1 and on (host, component) (
            label_join(holdfast_quarantined, "component", "", "port")
            or holdfast:failed_with_switch unless on (host, component) ALERTS{alertname="HoldfastDeviceFailed", severity="critical"}
            or label_join(
              holdfast_quarantined_function
              or last_over_time(holdfast_quarantined_function[1h]) unless on (host) holdfast_orphan_masks,
              "component", "", "function"
            )
          )
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: the device at {{ $labels.component }} is missing, or may have failed"
          description: Run `holdfast doctor --host {{ $labels.host }}` for the reason and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicefailed

      - alert: HoldfastDeviceNotHealthy
        expr: |
          max by (host, component, state) (
            holdfast_health{component="cards", state=~"degraded|unknown"} == 1
            or holdfast:monitored_device{state=~"degraded|unknown"} unless on (host) holdfast_unstable_errors
          )
          unless on (host, component) label_join(holdfast_quarantined, "component", "", "port")
          unless on (host, component) label_join(holdfast_quarantined_function, "component", "", "function")
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: the health of {{ $labels.component }} is {{ $labels.state }}"
          description: Run `holdfast doctor --host {{ $labels.host }}` for the reason and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicenothealthy

      # The monitor applies the host's limits. A card that has failed, or is quarantined, has its own alert.
      - alert: HoldfastDeviceUnstable
        expr: |
          max by (host, function, slot, kind, period) (holdfast_unstable_errors)
          unless on (host, function) holdfast_quarantined_function
          unless on (host, function) label_join(holdfast_health{component=~".*:.*", state="failed"}, "function", "", "component")
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.host }}: {{ $labels.function }}{{ with $labels.slot }} in slot {{ . }}{{ end }} had {{ $value }}
            {{ if eq $labels.kind "outage" }}outages{{ else }}correctable errors{{ end }} in {{ $labels.period }}
          description: >-
            The card still works, but keeps failing. Run
            `holdfast history {{ $labels.function }} --since 1d --explain --host {{ $labels.host }}`, and plan its replacement.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdeviceunstable

      - alert: HoldfastRecoveryFailed
        expr: sum by (host, cause) (increase(holdfast_recoveries_total{outcome="failed"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: a recovery ({{ $labels.cause }}) failed"
          description: >-
            At least one device did not recover. Run `holdfast history --since 1h --host {{ $labels.host }}` to see which.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastrecoveryfailed

      - alert: HoldfastLinkDegraded
        expr: sum by (host, cause) (increase(holdfast_recoveries_degraded_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: a link is slower or narrower after a recovery ({{ $labels.cause }})"
          description: >-
            The device was kept, but retraining did not restore its link. Run
            `holdfast doctor --host {{ $labels.host }}` for the port and the remedy.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastlinkdegraded

      - alert: HoldfastHubDisconnected
        expr: min by (host) (holdfast_hub_connected) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} has no working link to its hub"
          description: >-
            The host still protects itself, and keeps its events. On the host, run
            `holdfast doctor --host {{ $labels.host }}` for the reason.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfasthubdisconnected

      # --- Released names, as warnings, while their critical rules are suppressed or pending ---

      - alert: HoldfastServiceDown
        expr: |
          (up{job="holdfast", service="fabric"} == 0 or holdfast_service_up{service="fabric"} == 0)
          and on (instance) (holdfast:target_host and on (host) holdfast:cause{component="disk"})
        for: 5s
        labels: {severity: warning}
        annotations: *service_down

      - alert: HoldfastCannotRecover
        expr: |
          max by (host, component) (holdfast_health{state=~"failed|unknown", component!~"cards|.*:.*"}) == 1
          unless on (host) max_over_time(ALERTS{alertname="HoldfastCannotRecover", severity="critical", alertstate="firing"}[1m])
        for: 5s
        labels: {severity: warning}
        annotations: *cannot_recover

      - alert: HoldfastBusDisconnected
        expr: |
          holdfast_bus_connected == 0
          unless on (instance, endpoint, service) ALERTS{alertname="HoldfastBusDisconnected", severity="critical", alertstate="firing"}
        for: 15s
        labels: {severity: warning}
        annotations: *disconnected

      - alert: HoldfastUnowned
        expr: |
          max by (host, service) (holdfast_owner) == 0
          unless on (host, service) ALERTS{alertname="HoldfastUnowned", severity="critical", alertstate="firing"}
        for: 30s
        labels: {severity: warning}
        annotations: *unowned

      - alert: HoldfastMaskOutlivesLease
        expr: |
          holdfast_lease_silent_seconds > 2 * holdfast_lease_allowed_seconds
          and on (host, lease) holdfast_mask_age_seconds
          unless on (host, lease) ALERTS{alertname="HoldfastMaskOutlivesLease", severity="critical", alertstate="firing"}
        labels: {severity: warning}
        annotations: *expired_mask

  # These use the metrics of `holdfast check --textfile`, which node_exporter serves. They need no running services.
  - name: holdfast-check
    interval: 5s
    rules:
      # The errors that have their own alert in the group above. The check runs once a minute, so it reports them for
      # longer.
      - record: holdfast:pcie_trouble:alerted
        expr: |
          holdfast_pcie_trouble{severity="error"} and on (instance, function) (
            holdfast_pcie_trouble{check=~"service|disk|ledger|abandoned_lease"} and on (instance) (
              holdfast:target_host and on (host) (
                max_over_time(holdfast:cause{component!~"monitor|page"}[2m])
                or max_over_time(ALERTS{alertname=~"Holdfast(CannotRecover|Unowned|MaskOutlivesLease)", severity="critical", alertstate="firing"}[3m])
              )
            )
            or group by (instance, function) (
              group by (host, function) (
                label_join(max_over_time(holdfast_health{component=~".*:.*", state="failed"}[3m]), "function", "", "component")
                or label_join(max_over_time(holdfast_quarantined[3m]), "function", "", "port")
                or max_over_time(holdfast_quarantined_function[3m])
                or label_join(max_over_time(holdfast_failed_with_switch[3m]), "function", "", "component")
                  and on (host, switch) max_over_time(holdfast:failed_with_switch[3m])
              )
              * on (host) group_left (instance) topk by (host) (1, holdfast:target_host and on (instance) holdfast_pcie_health)
            )
          )
          or holdfast_pcie_trouble{check="masked"}
            and on (instance) (holdfast:target_host and on (host) max_over_time(holdfast_orphan_masks[3m]) > 0)

      # Longer than the fabric needs to count a mask, and than every `for` above.
      - alert: HoldfastCheckFailed
        expr: |
          holdfast_pcie_health{state="failed"} == 1
          unless on (instance) (
            holdfast:pcie_trouble:alerted
            unless on (instance) (
              holdfast_pcie_trouble{severity="error"} unless on (instance, function, check) holdfast:pcie_trouble:alerted
            )
          )
        for: 65s
        labels: {severity: critical}
        annotations: &check_failed
          summary: "{{ $labels.instance }}: a PCIe device or Holdfast itself has failed"
          description: Run `holdfast check` on {{ or $labels.host $labels.instance }}, or query holdfast_pcie_trouble.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcheckfailed

      - alert: HoldfastCheckFailed
        expr: |
          holdfast_pcie_health{state="failed"} == 1
          unless on (instance) ALERTS{alertname="HoldfastCheckFailed", severity="critical", alertstate="firing"}
        labels: {severity: warning}
        annotations: *check_failed

      - alert: HoldfastCheckNotHealthy
        expr: holdfast_pcie_health{state=~"degraded|unknown"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: PCIe health is {{ $labels.state }}"
          description: Run `holdfast check` on {{ or $labels.host $labels.instance }}, or query holdfast_pcie_trouble.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastchecknothealthy

      # node_exporter keeps serving the last file after the check has stopped running, or cannot write to a full disk.
      - alert: HoldfastCheckStale
        expr: time() - holdfast_pcie_check_timestamp_seconds > 180
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: PCIe health is unknown, because the last check is too old"
          description: >-
            Run `systemctl status holdfast-check.timer holdfast-check.service` on {{ or $labels.host $labels.instance }},
            and check the free space in node_exporter's directory.
          runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcheckstale

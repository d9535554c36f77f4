# Alerts for Holdfast. Checked by `promtool check rules`, and by alerts_test.yml with `promtool test rules`.
groups:
  - name: holdfast
    rules:
      # --- Masks and recoveries ---

      # A coordinator takes over an expired lease within 4/3 of its TTL, so twice the TTL means that none did.
      - alert: HoldfastMaskOutlivesLease
        expr: |
          holdfast_lease_silent_seconds > 2 * holdfast_lease_allowed_seconds
          and on (host, lease) holdfast_mask_age_seconds
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }} {{ $labels.port }}: masked under an expired lease"
          description: >-
            The holder of lease {{ $labels.lease }} has sent no heartbeat for {{ $value | humanizeDuration }}, and no
            coordinator has taken over. Hotplug events on this port are not handled. Run `holdfast doctor` to check
            that a coordinator is running.

      # The fabric polls every 30 s, and counts a slot that is masked without a lease in two consecutive polls.
      - alert: HoldfastOrphanMask
        expr: holdfast_orphan_masks > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: {{ $value }} slots are masked without a lease"
          description: A tool may have masked them and exited. Run `holdfast audit --fix` to verify and unmask them.

      # A device may take 60 s to be ready, and so may each callback of its driver. A hold has no fixed limit.
      - alert: HoldfastMaskLong
        expr: holdfast_mask_age_seconds{cause!="hold"} > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }} {{ $labels.port }}: masked for {{ $value | humanizeDuration }}"
          description: >-
            The {{ $labels.cause }} lease {{ $labels.lease }} is still open. Run `holdfast timeline
            {{ $labels.lease }}` to see what it is waiting for.

      - alert: HoldfastQuarantine
        expr: holdfast_quarantined == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }} {{ $labels.port }}: quarantined"
          description: Recovery failed or ran too often. Reseat or replace the card, then run `holdfast quarantine release`.

      - alert: HoldfastRecoveryFailed
        expr: sum by (host, cause) (increase(holdfast_recoveries_total{outcome="failed"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: a recovery ({{ $labels.cause }}) failed"
          description: At least one device did not recover. Run `holdfast history --since 1h` to see which.

      - alert: HoldfastLinkDegraded
        expr: sum by (host, cause) (increase(holdfast_recoveries_degraded_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: a link is slower or narrower after a recovery ({{ $labels.cause }})"
          description: >-
            The device was kept, but retraining did not restore its link. Run `holdfast doctor` to find the port,
            then reseat the card or check its cable.

      # --- Service availability ---

      # The 5 s of this rule and the next two outlast a restart. With prometheus.yml each fires within 15 s.
      - alert: HoldfastServiceDown
        expr: up{job="holdfast"} == 0 or holdfast_service_up == 0
        for: 5s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} at {{ $labels.instance }} is down"
          description: Its metrics cannot be read. Check its log and exit code, and why it was not restarted.

      # Every service reports on NATS, so the reports are merged.
      - alert: HoldfastCannotRecover
        expr: max by (host, component) (holdfast_health{state=~"failed|unknown", component!~".*:.*"}) == 1
        for: 5s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: {{ $labels.component }} cannot do its part of a recovery"
          description: Run `holdfast doctor` for the reason and the remedy.

      - alert: HoldfastDegraded
        expr: max by (host, component) (holdfast_health{state="degraded", component!~".*:.*"}) == 1
        for: 5s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: {{ $labels.component }} is degraded"
          description: A disk is nearly full, events are not stored, or no slot is protected. Run `holdfast doctor` for the reason.

      # Longer than the second stage usually needs to restart a driver.
      - alert: HoldfastDeviceFailed
        expr: max by (host, component) (holdfast_health{component=~".*:.*"}) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: the device at {{ $labels.component }} has failed or is lost"
          description: Run `holdfast doctor` for the reason and the remedy.

      # Longer than a takeover by a standby, which takes up to 7 s.
      - alert: HoldfastUnowned
        expr: max by (host, service) (holdfast_owner) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.host }}: no {{ $labels.service }} instance is active"
          description: Instances are running, but none owns the host. Check NATS and JetStream.

      # More than one instance has served the host within a day, so a standby is expected. Prometheus identifies
      # instances by address: one that returns at another address counts as missing for a day. Series that came through
      # a monitor have the label `endpoint`, and are counted apart, so that a change to that target raises no alert.
      - alert: HoldfastStandbyMissing
        expr: |
          (
            count by (host, service) (max_over_time(holdfast_owner{endpoint=""}[1d])) > 1
            or count by (host, service) (max_over_time(holdfast_owner{endpoint!=""}[1d])) > 1
          )
          unless on (host, service) sum by (host, service) (holdfast_standby) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: no {{ $labels.service }} standby"
          description: If the active instance fails, no other instance can take over.

      # --- NATS and storage ---

      - alert: HoldfastBusDisconnected
        expr: holdfast_bus_connected == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} at {{ $labels.instance }}: not connected to NATS"
          description: The service cannot receive or handle events. Its leases stay open until they are taken over or expire.

      - alert: HoldfastFactsNotStored
        expr: min_over_time(holdfast_facts_pending[1m]) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} at {{ $labels.instance }}: events are not being stored"
          description: Events have been queued for the stream PCIE_FACTS for over a minute. They may be lost if the service exits.

      # The ledger is compacted above 16 MiB. It grows further only while compaction is blocked or the disk fails.
      - alert: HoldfastLedgerGrows
        expr: holdfast_ledger_bytes > 64 * 1024 * 1024
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.host }}: the fabric's ledger has grown to {{ $value | humanize1024 }}B"
          description: The fabric exits when its disk and its reserve are full, and cannot start until space is freed.

      # --- Unauthorized commands ---

      # Every takeover causes one or two. More indicate a client with a stale or foreign fencing token.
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
            is using the wrong credential. `holdfast history` shows the role and the command.

  # These use the metrics of `holdfast check --textfile`, which node_exporter serves. They need no running services.
  - name: holdfast-check
    rules:
      - alert: HoldfastCheckFailed
        expr: holdfast_pcie_health{state="failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a PCIe device or Holdfast itself has failed"
          description: Run `holdfast check` on the host, or query holdfast_pcie_trouble.

      - alert: HoldfastCheckNotHealthy
        expr: holdfast_pcie_health{state=~"degraded|unknown"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: PCIe health is {{ $labels.state }}"
          description: Run `holdfast check` on the host, or query holdfast_pcie_trouble.

      # node_exporter keeps serving the last file after the check has stopped running, or cannot write to a full disk.
      - alert: HoldfastCheckStale
        expr: time() - holdfast_pcie_check_timestamp_seconds > 180
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: PCIe health is unknown, because the last check is too old"
          description: Check the timer that runs `holdfast check --textfile`, and the free space in its directory.

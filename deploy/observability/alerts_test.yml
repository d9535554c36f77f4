# Firing and silent cases for each rule. Run: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - name: a successful recovery raises no alert
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="fabric:9461",service="fabric"}', values: "1x240"}
      - {series: 'holdfast_lease_silent_seconds{host="lab",port="p",lease="r-1"}', values: "0 1 1 0 1 5 1 0"}
      - {series: 'holdfast_lease_allowed_seconds{host="lab",port="p",lease="r-1"}', values: "5x7"}
      - {series: 'holdfast_mask_age_seconds{host="lab",port="p",lease="r-1",cause="dpc"}', values: "0+5x7"}
      - {series: 'holdfast_recoveries_total{host="lab",cause="dpc",outcome="kept"}', values: "0x4 1x200"}
      - {series: 'holdfast_recoveries_total{host="lab",cause="dpc",outcome="failed"}', values: "0x240"}
      - {series: 'holdfast_recoveries_degraded_total{host="lab",cause="dpc"}', values: "0x240"}
      - {series: 'holdfast_facts_pending{service="fabric"}', values: "0 3 0 2 0x200"}
      - {series: 'holdfast_bus_connected{service="fabric"}', values: "1x240"}
      - {series: 'holdfast_owner{service="coordinator",host="lab",instance="one"}', values: "1x240"}
      - {series: 'holdfast_standby{service="coordinator",host="lab",instance="one"}', values: "0x240"}
      - {series: 'holdfast_fence_refusals_total{host="lab",reason="fenced"}', values: "0x4 2x200"}
      - {series: 'holdfast_fence_refusals_total{host="lab",reason="held"}', values: "0+1x240"}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 30s
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples: []

  - name: a mask whose holder is dead and not taken over
    interval: 5s
    input_series:
      - {series: 'holdfast_lease_silent_seconds{host="lab",port="p",lease="r-1"}', values: "0+5x20"}
      - {series: 'holdfast_lease_allowed_seconds{host="lab",port="p",lease="r-1"}', values: "5x20"}
      - {series: 'holdfast_mask_age_seconds{host="lab",port="p",lease="r-1",cause="dpc"}', values: "0+5x20"}
    alert_rule_test:
      - alertname: HoldfastMaskOutlivesLease
        eval_time: 10s  # no heartbeat for exactly twice the TTL
        exp_alerts: []
      - alertname: HoldfastMaskOutlivesLease
        eval_time: 15s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab, port: p, lease: r-1}
            exp_annotations:
              summary: "lab p: masked under an expired lease"
              description: >-
                The holder of lease r-1 has sent no heartbeat for 15s, and no
                coordinator has taken over. Hotplug events on this port are not handled. Run `holdfast doctor` to check
                that a coordinator is running.

  - name: a silent lease that masks nothing is no mask
    interval: 5s
    input_series:
      - {series: 'holdfast_lease_silent_seconds{host="lab",port="p",lease="slot-1"}', values: "0+5x20"}
      - {series: 'holdfast_lease_allowed_seconds{host="lab",port="p",lease="slot-1"}', values: "5x20"}
      - {series: 'holdfast_mask_age_seconds{host="lab",port="q",lease="r-2",cause="dpc"}', values: "0+5x20"}
    alert_rule_test:
      - {alertname: HoldfastMaskOutlivesLease, eval_time: 60s, exp_alerts: []}

  - name: a mask that is alive and does not end, and a hold that may last
    interval: 30s
    input_series:
      - {series: 'holdfast_mask_age_seconds{host="lab",port="p",lease="r-1",cause="dpc"}', values: "0+30x20"}
      - {series: 'holdfast_mask_age_seconds{host="lab",port="q",lease="x-1",cause="hold"}', values: "0+30x20"}
    alert_rule_test:
      - {alertname: HoldfastMaskLong, eval_time: 5m, exp_alerts: []}
      - alertname: HoldfastMaskLong
        eval_time: 330s
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, port: p, lease: r-1, cause: dpc}
            exp_annotations:
              summary: "lab p: masked for 5m 30s"
              description: >-
                The dpc lease r-1 is still open. Run `holdfast timeline r-1` to see what it is waiting for.

  - name: quarantine
    interval: 5s
    input_series:
      - {series: 'holdfast_quarantined{host="lab",port="p"}', values: "1x4 0x4"}
    alert_rule_test:
      - alertname: HoldfastQuarantine
        eval_time: 10s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab, port: p}
            exp_annotations:
              summary: "lab p: quarantined"
              description: Recovery failed or ran too often. Reseat or replace the card, then run `holdfast quarantine release`.
      - {alertname: HoldfastQuarantine, eval_time: 30s, exp_alerts: []}

  - name: a recovery failed
    interval: 5s
    input_series:
      - {series: 'holdfast_recoveries_total{host="lab",cause="dpc",outcome="failed"}', values: "0x12 1x240"}
      - {series: 'holdfast_recoveries_total{host="lab",cause="aer_fatal",outcome="kept"}', values: "0x12 1x240"}
    alert_rule_test:
      - {alertname: HoldfastRecoveryFailed, eval_time: 55s, exp_alerts: []}
      - alertname: HoldfastRecoveryFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, cause: dpc}
            exp_annotations:
              summary: "lab: a recovery (dpc) failed"
              description: At least one device did not recover. Run `holdfast history --since 1h` to see which.
      - {alertname: HoldfastRecoveryFailed, eval_time: 15m, exp_alerts: []}

  - name: a device is kept over a link that is narrower than before
    interval: 5s
    input_series:
      - {series: 'holdfast_recoveries_degraded_total{host="lab",cause="dpc"}', values: "0x12 1x240"}
      - {series: 'holdfast_recoveries_degraded_total{host="lab",cause="user_reset"}', values: "0x252"}
    alert_rule_test:
      - {alertname: HoldfastLinkDegraded, eval_time: 55s, exp_alerts: []}
      - alertname: HoldfastLinkDegraded
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, cause: dpc}
            exp_annotations:
              summary: "lab: a link is slower or narrower after a recovery (dpc)"
              description: >-
                The device was kept, but retraining did not restore its link. Run `holdfast doctor` to find the port,
                then reseat the card or check its cable.
      - {alertname: HoldfastLinkDegraded, eval_time: 15m, exp_alerts: []}

  # In the next three tests the fault begins after the sample at 10 s.
  - name: a service that is stopped or frozen, and one that was only restarted
    interval: 2s
    input_series:
      - {series: 'up{job="holdfast",instance="aer:9463",service="aer"}', values: "1x5 0x20"}
      - {series: 'up{job="holdfast",instance="dpc:9464",service="dpc"}', values: "1x5 0x1 1x20"}
    alert_rule_test:
      - {alertname: HoldfastServiceDown, eval_time: 15s, exp_alerts: []}
      - alertname: HoldfastServiceDown
        eval_time: 20s
        exp_alerts:
          - exp_labels: {severity: critical, job: holdfast, instance: "aer:9463", service: aer}
            exp_annotations:
              summary: aer at aer:9463 is down
              description: >-
                Its metrics cannot be read. Check its log and exit code, and why it was not restarted.

  - name: NATS is stopped, is frozen or stores nothing, which the services notice within 5 s
    interval: 2s
    input_series:
      - {series: 'holdfast_health{service="aer",host="lab",component="NATS",state="failed"}', values: "0x7 1x20"}
      - {series: 'holdfast_health{service="dpc",host="lab",component="NATS",state="failed"}', values: "0x7 1x20"}
      - {series: 'holdfast_health{service="fabric",host="lab",component="ledger",state="healthy"}', values: "1x30"}
      - {series: 'holdfast_health{service="dpc",host="restarted",component="dpc",state="failed"}', values: "0x7 1x1 0x20"}
    alert_rule_test:
      - {alertname: HoldfastCannotRecover, eval_time: 15s, exp_alerts: []}
      - alertname: HoldfastCannotRecover
        eval_time: 25s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab, component: NATS}
            exp_annotations:
              summary: "lab: NATS cannot do its part of a recovery"
              description: Run `holdfast doctor` for the reason and the remedy.

  - name: the ledger runs on its reserve until its disk is freed
    interval: 2s
    input_series:
      - {series: 'holdfast_health{service="fabric",host="lab",component="ledger",state="degraded"}', values: "0x6 1x20 0x9"}
    alert_rule_test:
      - alertname: HoldfastDegraded
        eval_time: 25s
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, component: ledger}
            exp_annotations:
              summary: "lab: ledger is degraded"
              description: A disk is nearly full, events are not stored, or no slot is protected. Run `holdfast doctor` for the reason.
      - {alertname: HoldfastDegraded, eval_time: 60s, exp_alerts: []}

  - name: a driver has given up, which is no fault of Holdfast
    interval: 5s
    input_series:
      - {series: 'holdfast_health{service="hotplug",host="lab",component="0000:3b:00.0",state="failed"}', values: "1x12"}
    alert_rule_test:
      - {alertname: HoldfastCannotRecover, eval_time: 40s, exp_alerts: []}
      - {alertname: HoldfastDeviceFailed, eval_time: 20s, exp_alerts: []}
      - alertname: HoldfastDeviceFailed
        eval_time: 40s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab, component: "0000:3b:00.0"}
            exp_annotations:
              summary: "lab: the device at 0000:3b:00.0 has failed or is lost"
              description: Run `holdfast doctor` for the reason and the remedy.

  - name: a host without an owner
    interval: 5s
    input_series:
      - {series: 'holdfast_owner{service="coordinator",host="lab",instance="one"}', values: "1x4 0x20"}
      - {series: 'holdfast_owner{service="coordinator",host="lab",instance="two"}', values: "0x24"}
      - {series: 'holdfast_owner{service="aer",host="lab",instance="one"}', values: "1x4 0x3 1x20"}
    alert_rule_test:
      - {alertname: HoldfastUnowned, eval_time: 50s, exp_alerts: []}
      - alertname: HoldfastUnowned
        eval_time: 70s
        exp_alerts:
          - exp_labels: {severity: critical, service: coordinator, host: lab}
            exp_annotations:
              summary: "lab: no coordinator instance is active"
              description: Instances are running, but none owns the host. Check NATS and JetStream.

  - name: the standby is missing, whether it took over or died; a service that never had one is not
    interval: 5s
    input_series:
      - {series: 'holdfast_owner{service="coordinator",host="lab",instance="one"}', values: "1x11 stale"}
      - {series: 'holdfast_owner{service="coordinator",host="lab",instance="two"}', values: "0x12 1x40"}
      - {series: 'holdfast_standby{service="coordinator",host="lab",instance="two"}', values: "1x12 0x40"}
      - {series: 'holdfast_owner{service="coordinator",host="b",instance="one"}', values: "0x11 stale"}
      - {series: 'holdfast_owner{service="coordinator",host="b",instance="two"}', values: "1x52"}
      - {series: 'holdfast_standby{service="coordinator",host="b",instance="one"}', values: "1x11 stale"}
      - {series: 'holdfast_standby{service="coordinator",host="b",instance="two"}', values: "0x52"}
      - {series: 'holdfast_owner{service="aer",host="lab",instance="one"}', values: "1x52"}
      - {series: 'holdfast_standby{service="aer",host="lab",instance="one"}', values: "0x52"}
    alert_rule_test:
      - {alertname: HoldfastStandbyMissing, eval_time: 55s, exp_alerts: []}
      - {alertname: HoldfastStandbyMissing, eval_time: 110s, exp_alerts: []}
      - alertname: HoldfastStandbyMissing
        eval_time: 130s
        exp_alerts:
          - exp_labels: {severity: warning, service: coordinator, host: lab}
            exp_annotations:
              summary: "lab: no coordinator standby"
              description: If the active instance fails, no other instance can take over.
          - exp_labels: {severity: warning, service: coordinator, host: b}
            exp_annotations:
              summary: "b: no coordinator standby"
              description: If the active instance fails, no other instance can take over.

  - name: the bus is gone for one service, and blinked for another
    interval: 5s
    input_series:
      - {series: 'holdfast_bus_connected{service="dpc",instance="dpc:9464"}', values: "1x4 0x20"}
      - {series: 'holdfast_bus_connected{service="aer",instance="aer:9463"}', values: "1x4 0 0 1x20"}
    alert_rule_test:
      - {alertname: HoldfastBusDisconnected, eval_time: 35s, exp_alerts: []}
      - alertname: HoldfastBusDisconnected
        eval_time: 45s
        exp_alerts:
          - exp_labels: {severity: critical, service: dpc, instance: "dpc:9464"}
            exp_annotations:
              summary: "dpc at dpc:9464: not connected to NATS"
              description: The service cannot receive or handle events. Its leases stay open until they are taken over or expire.

  - name: facts wait for the stream
    interval: 5s
    input_series:
      - {series: 'holdfast_facts_pending{service="fabric",instance="fabric:9461"}', values: "0x4 0+1x60"}
      - {series: 'holdfast_facts_pending{service="aer",instance="aer:9463"}', values: "1 1 0 1 1 1 0 1 1 1 1 0 1 1 1 0 1x3 0x40"}
    alert_rule_test:
      - {alertname: HoldfastFactsNotStored, eval_time: 60s, exp_alerts: []}
      - alertname: HoldfastFactsNotStored
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, service: fabric, instance: "fabric:9461"}
            exp_annotations:
              summary: "fabric at fabric:9461: events are not being stored"
              description: Events have been queued for the stream PCIE_FACTS for over a minute. They may be lost if the service exits.

  - name: a burst of commands with a dead token; refusals by rank are daily life
    interval: 5s
    input_series:
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="fenced"}', values: "0x60 0+1x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="held"}', values: "0+1x120"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="b",reason="role"}', values: "0x60 2x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="role"}', values: "0x90 0+1x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="unmasked"}', values: "0x90 0+1x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="outside"}', values: "0x90 0+1x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="unknown_lease"}', values: "0x90 0+1x60"}
      - {series: 'holdfast_fence_refusals_total{service="fabric",host="lab",reason="policy"}', values: "0x90 0+1x60"}
    alert_rule_test:
      - {alertname: HoldfastRefusals, eval_time: 5m, exp_alerts: []}
      - alertname: HoldfastRefusals
        eval_time: 375s
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, reason: fenced}
            exp_annotations:
              summary: "lab: commands refused (fenced)"
              description: >-
                14 in five minutes. A fenced lease holder is still sending commands, or a client
                is using the wrong credential. `holdfast history` shows the role and the command.
    promql_expr_test:  # each reason that does not occur in normal operation
      - expr: count by (reason) (ALERTS{alertname="HoldfastRefusals",host="lab"})
        eval_time: 10m
        exp_samples:
          - {labels: '{reason="fenced"}', value: 1}
          - {labels: '{reason="role"}', value: 1}
          - {labels: '{reason="unmasked"}', value: 1}
          - {labels: '{reason="outside"}', value: 1}
          - {labels: '{reason="unknown_lease"}', value: 1}
          - {labels: '{reason="policy"}', value: 1}

  - interval: 15s
    input_series:
      - {series: 'holdfast_ledger_bytes{service="fabric",host="lab"}', values: "16777216x4 134217728x4"}
    alert_rule_test:
      - {alertname: HoldfastLedgerGrows, eval_time: 30s, exp_alerts: []}
      - alertname: HoldfastLedgerGrows
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: warning, service: fabric, host: lab}
            exp_annotations:
              summary: "lab: the fabric's ledger has grown to 128MiB"
              description: The fabric exits when its disk and its reserve are full, and cannot start until space is freed.

  - interval: 15s
    input_series:
      - {series: 'holdfast_orphan_masks{service="fabric",host="lab"}', values: "0x4 1x4"}
    alert_rule_test:
      - {alertname: HoldfastOrphanMask, eval_time: 45s, exp_alerts: []}
      - alertname: HoldfastOrphanMask
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: critical, service: fabric, host: lab}
            exp_annotations:
              summary: "lab: 1 slots are masked without a lease"
              description: A tool may have masked them and exited. Run `holdfast audit --fix` to verify and unmask them.

  - interval: 1m
    input_series:
      - {series: 'holdfast_pcie_health{instance="node1",state="failed"}', values: "0 1 0"}
      - {series: 'holdfast_pcie_health{instance="node1",state="unknown"}', values: "0 0 1"}
      - {series: 'holdfast_pcie_check_timestamp_seconds{instance="node1"}', values: "0 60 120x5"}
    alert_rule_test:
      - {alertname: HoldfastCheckFailed, eval_time: 0m, exp_alerts: []}
      - alertname: HoldfastCheckFailed
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node1, state: failed}
            exp_annotations:
              summary: "node1: a PCIe device or Holdfast itself has failed"
              description: Run `holdfast check` on the host, or query holdfast_pcie_trouble.
      - {alertname: HoldfastCheckNotHealthy, eval_time: 1m, exp_alerts: []}
      - alertname: HoldfastCheckNotHealthy
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node1, state: unknown}
            exp_annotations:
              summary: "node1: PCIe health is unknown"
              description: Run `holdfast check` on the host, or query holdfast_pcie_trouble.
      - {alertname: HoldfastCheckStale, eval_time: 4m, exp_alerts: []}
      - alertname: HoldfastCheckStale
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node1}
            exp_annotations:
              summary: "node1: PCIe health is unknown, because the last check is too old"
              description: Check the timer that runs `holdfast check --textfile`, and the free space in its directory.

  # --- Through the monitor, which is the only target of its host ---

  - name: a service does not respond to the monitor, and another host's monitor is down
    interval: 2s
    input_series:
      - {series: 'up{job="holdfast",instance="a:9468",host="a",service="monitor"}', values: "1x30"}
      - {series: 'up{job="holdfast",instance="b:9468",host="b",service="monitor"}', values: "1x5 0x20"}
      - {series: 'holdfast_service_up{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "1x5 0x20"}
      - {series: 'holdfast_service_up{instance="a:9468",host="a",service="dpc",endpoint="e:2"}', values: "1x5 0x1 1x20"}
    alert_rule_test:
      - {alertname: HoldfastServiceDown, eval_time: 15s, exp_alerts: []}
      - alertname: HoldfastServiceDown
        eval_time: 20s
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:9468", host: a, service: aer, endpoint: "e:1"}
            exp_annotations:
              summary: aer at a:9468 is down
              description: Its metrics cannot be read. Check its log and exit code, and why it was not restarted.
          - exp_labels: {severity: critical, job: holdfast, instance: "b:9468", host: b, service: monitor}
            exp_annotations:
              summary: monitor at b:9468 is down
              description: Its metrics cannot be read. Check its log and exit code, and why it was not restarted.

  - name: a standby behind the monitor is lost, and another host changes from its old targets to the monitor
    interval: 5s
    input_series:
      - {series: 'holdfast_owner{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "1x60"}
      - {series: 'holdfast_standby{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "0x60"}
      - {series: 'holdfast_owner{instance="a:9468",host="a",service="aer",endpoint="e:2"}', values: "0x19 stale"}
      - {series: 'holdfast_standby{instance="a:9468",host="a",service="aer",endpoint="e:2"}', values: "1x19 stale"}
      - {series: 'holdfast_owner{instance="b:9463",host="b",service="aer"}', values: "1x3 stale"}
      - {series: 'holdfast_owner{instance="b:9468",host="b",service="aer",endpoint="e:1"}', values: "_x4 1x56"}
    alert_rule_test:
      - {alertname: HoldfastStandbyMissing, eval_time: 95s, exp_alerts: []}
      - alertname: HoldfastStandbyMissing
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, host: a, service: aer}
            exp_annotations:
              summary: "a: no aer standby"
              description: If the active instance fails, no other instance can take over.

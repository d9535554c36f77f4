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
        eval_time: 10s
        exp_alerts: []
      - alertname: HoldfastMaskOutlivesLease
        eval_time: 30s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab, port: p, lease: r-1}
            exp_annotations:
              summary: "lab p: masked under an expired lease"
              description: >-
                The holder of lease r-1 has sent no heartbeat for 30s, and no coordinator has taken over. Hotplug events
                on this port are not handled. Run `holdfast lease show r-1 --host lab`.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastmaskoutliveslease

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
                The dpc lease r-1 is still open. Run `holdfast timeline r-1 --host lab` to see what it is waiting for.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastmasklong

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
              description: >-
                Recovery failed or ran too often. `holdfast quarantine list --host lab` shows the reason and the slot.
                Power the slot off before you reseat or replace the card.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastquarantine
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
              description: >-
                At least one device did not recover. Run `holdfast history --since 1h --host lab` to see which.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastrecoveryfailed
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
                The device was kept, but retraining did not restore its link. Run `holdfast doctor --host lab` for the
                port and the remedy.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastlinkdegraded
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
              summary: "aer on aer:9463 is down"
              description: >-
                Its metrics cannot be read. Run `journalctl -n 20 -u 'holdfast*aer*'` on aer:9463 to see why it has
                stopped.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastservicedown

  - name: NATS is stopped, is frozen or stores nothing, which the services notice within 5 s
    interval: 2s
    input_series:
      - {series: 'up{job="holdfast",instance="lab:1",host="lab"}', values: "1x30"}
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
              summary: "lab: NATS is down or stores nothing, so no recovery can run"
              description: Run `journalctl -n 20 -u holdfast-nats` on lab, or read the log of its remote NATS server.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcannotrecover

  - name: the ledger is deleted, and the fabric is restarted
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
              description: >-
                A disk is nearly full, events are not stored, the ledger was deleted, or no slot is protected. Run
                `holdfast doctor --host lab` for the reason.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdegraded
      - {alertname: HoldfastDegraded, eval_time: 60s, exp_alerts: []}

  - name: the disk is full, and is freed
    interval: 5s
    input_series:
      - {series: 'holdfast_disk_fault{service="fabric",host="lab",component="ledger"}', values: "0 1x4 0x4"}
      - {series: 'holdfast_health{service="fabric",host="lab",component="ledger",state="degraded"}', values: "0 1x4 0x4"}
    alert_rule_test:
      - {alertname: HoldfastCannotRecover, eval_time: 25s, exp_alerts: []}
      - alertname: HoldfastDiskFault
        eval_time: 20s
        exp_alerts:
          - exp_labels: {severity: critical, host: lab}
            exp_annotations:
              summary: "lab: the disk of Holdfast's records is full or cannot be written"
              description: >-
                Recoveries stop when its reserve is used up. Run `holdfast doctor --host lab` for the reason, and free
                space on lab.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdiskfault
      - {alertname: HoldfastDiskFault, eval_time: 40s, exp_alerts: []}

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
              description: >-
                Run `holdfast doctor --host lab` for the reason and the remedy.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicefailed

  - name: a card that is degraded or unknown is a warning, as in every command
    interval: 5s
    input_series:
      - {series: 'holdfast_health{service="hotplug",host="lab",component="0000:00:03.0",state="degraded"}', values: "1x12"}
      - {series: 'holdfast_health{service="kernel",host="lab",component="cards",state="unknown"}', values: "1x12"}
    alert_rule_test:
      - alertname: HoldfastDeviceFailed
        eval_time: 40s
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, component: "0000:00:03.0"}
            exp_annotations:
              summary: "lab: the device at 0000:00:03.0 is missing, or may have failed"
              description: Run `holdfast doctor --host lab` for the reason and the remedy.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicefailed
      - {alertname: HoldfastCannotRecover, eval_time: 40s, exp_alerts: []}
      - {alertname: HoldfastDeviceNotHealthy, eval_time: 20s, exp_alerts: []}
      - alertname: HoldfastDeviceNotHealthy
        eval_time: 40s
        exp_alerts:
          - exp_labels: {severity: warning, host: lab, component: cards, state: unknown}
            exp_annotations:
              summary: "lab: the health of cards is unknown"
              description: Run `holdfast doctor --host lab` for the reason and the remedy.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicenothealthy

  - name: a fault that only the monitor has read pages, unless another alert does
    interval: 5s
    input_series:
      - {series: 'holdfast_host_health{host="a",component="0000:00:02.0",state="failed"}', values: "1x20"}
      - {series: 'holdfast_host_health{host="b",component="0000:00:02.0",state="failed"}', values: "1x20"}
      - {series: 'holdfast_orphan_masks{host="b"}', values: "0x11 1x8"}
    alert_rule_test:
      - alertname: HoldfastDeviceFailed
        eval_time: 90s
        exp_alerts:
          - exp_labels: {severity: critical, host: a, component: "0000:00:02.0", source: monitor}
            exp_annotations:
              summary: "a: the device at 0000:00:02.0 has failed or is lost"
              description: >-
                Run `holdfast doctor --host a` for the reason and the remedy.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdevicefailed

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
              description: Instances are running, but none owns the host. Run `holdfast doctor --host lab`.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastunowned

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
              description: >-
                If the active instance fails, no other instance can take over. `holdfast status --host lab` lists the
                instances.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfaststandbymissing
          - exp_labels: {severity: warning, service: coordinator, host: b}
            exp_annotations:
              summary: "b: no coordinator standby"
              description: >-
                If the active instance fails, no other instance can take over. `holdfast status --host b` lists the
                instances.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfaststandbymissing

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
              summary: "dpc on dpc:9464 is not connected to NATS"
              description: >-
                It cannot receive or handle events. Run `journalctl -n 20 -u 'holdfast*dpc*'` on dpc:9464 to see why.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastbusdisconnected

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
              summary: "fabric on fabric:9461: events are not being stored"
              description: >-
                Events have been queued for the stream PCIE_FACTS for over a minute. They may be lost if the service
                exits.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastfactsnotstored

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
                14 in five minutes. A fenced lease holder is still sending commands, or a client is using the wrong
                credential. `holdfast history --since 10m --verbose --host lab` shows the role and the command.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastrefusals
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
              description: Its compaction is blocked. Run `holdfast doctor --host lab` to check its disk.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastledgergrows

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
              description: >-
                A tool may have masked them and exited. If none is running, run `holdfast audit --fix --host lab` to
                verify and unmask them.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastorphanmask

  - name: check fails three times, is unknown, and stops running
    interval: 1m
    input_series:
      - {series: 'holdfast_pcie_health{instance="node1",state="failed"}', values: "0 1 1 1 0"}
      - {series: 'holdfast_pcie_health{instance="node1",state="unknown"}', values: "0 0 0 0 1"}
      - {series: 'holdfast_pcie_check_timestamp_seconds{instance="node1"}', values: "0 60 120x5"}
    alert_rule_test:
      - {alertname: HoldfastCheckFailed, eval_time: 0m, exp_alerts: []}
      - alertname: HoldfastCheckFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, instance: node1, state: failed}
            exp_annotations:
              summary: "node1: a PCIe device or Holdfast itself has failed"
              description: Run `holdfast check` on node1, or query holdfast_pcie_trouble.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcheckfailed
      - {alertname: HoldfastCheckNotHealthy, eval_time: 1m, exp_alerts: []}
      - alertname: HoldfastCheckNotHealthy
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node1, state: unknown}
            exp_annotations:
              summary: "node1: PCIe health is unknown"
              description: Run `holdfast check` on node1, or query holdfast_pcie_trouble.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastchecknothealthy
      - {alertname: HoldfastCheckStale, eval_time: 4m, exp_alerts: []}
      - alertname: HoldfastCheckStale
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: node1}
            exp_annotations:
              summary: "node1: PCIe health is unknown, because the last check is too old"
              description: >-
                Run `systemctl status holdfast-check.timer holdfast-check.service` on node1, and check the free space in
                node_exporter's directory.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastcheckstale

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
              summary: "aer on a is down"
              description: >-
                Its metrics cannot be read. Run `journalctl -n 20 -u 'holdfast*aer*'` on a to see why it has stopped.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastservicedown
          - exp_labels: {severity: critical, job: holdfast, instance: "b:9468", host: b, service: monitor}
            exp_annotations:
              summary: "monitor on b is down"
              description: >-
                Its metrics cannot be read. Run `journalctl -n 20 -u 'holdfast*monitor*'` on b to see why it has
                stopped.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastservicedown

  - name: a service that returns at another address, and waits for its predecessor's ownership, has never had a standby
    interval: 5s
    input_series:
      - {series: 'holdfast_owner{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "1x5 stale"}
      - {series: 'holdfast_standby{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "0x5 stale"}
      - {series: 'holdfast_owner{instance="a:9468",host="a",service="aer",endpoint="e:2"}', values: "_x7 0 1x50"}
      - {series: 'holdfast_standby{instance="a:9468",host="a",service="aer",endpoint="e:2"}', values: "_x7 1 0x50"}
    alert_rule_test:
      - {alertname: HoldfastStandbyMissing, eval_time: 3m, exp_alerts: []}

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
              description: >-
                If the active instance fails, no other instance can take over. `holdfast status --host a` lists the
                instances.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfaststandbymissing

  # --- One cause, one page. Each case lists every critical alert that has fired at any time. ---
  # An outage lasts from 20 s to 140 s, and its consequences for another 30 s. `check` reports it until 215 s.

  - name: NATS is down during a recovery; the targets have no label host
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:aer",service="aer"}', values: "1x70"}
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric"}', values: "1x70"}
      - {series: 'up{job="holdfast",instance="a:page",service="page"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="NATS",state="healthy"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="healthy"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_bus_connected{instance="a:aer",service="aer"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_bus_connected{instance="a:fabric",service="fabric"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_bus_connected{instance="a:page",service="page"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_owner{instance="a:aer",service="aer",host="a"}', values: "1x3 0x29 1x37"}
      - {series: 'holdfast_lease_silent_seconds{host="a",lease="r-1"}', values: "0x3 5+5x29 0x37"}
      - {series: 'holdfast_lease_allowed_seconds{host="a",lease="r-1"}', values: "5x70"}
      - {series: 'holdfast_mask_age_seconds{host="a",lease="r-1",cause="hold"}', values: "1x70"}
      - {series: 'holdfast_pcie_health{instance="a:9100",state="failed"}', values: "0x8 1x33 0x28"}
      - {series: 'holdfast_pcie_trouble{instance="a:9100",function="NATS",check="service",severity="error"}', values: "_x9 1x33 stale"}
    promql_expr_test:
      - expr: &fired >-
          group by (alertname, host, service, component) (
            max_over_time(ALERTS{severity="critical", alertstate="firing"}[1h])
          )
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="NATS"}', value: 1}

  - name: the fabric of one host is down, and aer fails by itself on another
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="healthy"}', values: "1x3 stale _x22 1x43"}
      - {series: 'up{job="holdfast",instance="a:aer",service="aer"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="b:aer",service="aer",host="b",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_pcie_health{instance="a:9100",state="failed"}', values: "0x8 1x33 0x28"}
      - {series: 'holdfast_pcie_trouble{instance="a:9100",function="fabric",check="service",severity="error"}', values: "_x9 1x33 stale"}
      - {series: 'holdfast_pcie_trouble{instance="a:9100",function="aer",check="service",severity="error"}', values: "_x9 1x33 stale"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",service="fabric"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",host="b",component="aer"}', value: 1}

  - name: a consequence that outlasts its cause fires
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric",host="a"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x66"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="fabric"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="aer"}', value: 1}

  - name: a fabric that keeps restarting fires nothing, so it suppresses nothing
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric",host="a"}', values: "0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "1x15"}
    promql_expr_test:
      - expr: *fired
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="aer"}', value: 1}

  - name: the simulator is down
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:machine",service="machine",host="a"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="machine"}', value: 1}

  - name: the fabric runs, but cannot work
    interval: 5s
    input_series:
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 1x23 0x43"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="fabric"}', value: 1}

  - name: the ledger has failed on a disk that works
    interval: 5s
    input_series:
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="ledger",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="ledger"}', value: 1}

  - name: only the fabric is disconnected
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric"}', values: "1x70"}
      - {series: 'up{job="holdfast",instance="a:aer",service="aer"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="healthy"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="NATS",state="healthy"}', values: "1x70"}
      - {series: 'holdfast_bus_connected{instance="a:fabric",service="fabric"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_bus_connected{instance="a:aer",service="aer"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="failed"}', values: "0x3 1x23 0x43"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastBusDisconnected",service="fabric"}', value: 1}

  - name: NATS and aer are down independently
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:aer",service="aer",host="a"}', values: "1x3 0x23 1x43"}
      - {series: 'up{job="holdfast",instance="a:dpc",service="dpc",host="a"}', values: "1x70"}
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric",host="a"}', values: "1x70"}
      - {series: 'holdfast_bus_connected{instance="a:dpc",service="dpc"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_bus_connected{instance="a:fabric",service="fabric"}', values: "1x3 0x23 1x43"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="aer"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="NATS"}', value: 1}

  - name: a dead standby does not hide the failure of the active instance
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:2",host="a",service="aer"}', values: "0x70"}
      - {series: 'up{job="holdfast",instance="a:aer",service="aer",host="a"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_owner{instance="a:aer",service="aer",host="a"}', values: "1x3 0x29 1x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="aer"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="aer"}', value: 1}

  - name: the disk fills, the reserves are used up, and the fabric exits
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric"}', values: "1x7 0x21 1x41"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="healthy"}', values: "1x7 stale _x20 1x41"}
      - {series: 'holdfast_disk_fault{instance="a:fabric",service="fabric",host="a",component="ledger"}', values: "0x3 1x3 stale _x20 0x41"}
      - {series: 'up{job="holdfast",instance="a:aer",service="aer"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="NATS",state="failed"}', values: "0x5 1x23 0x41"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="aer",state="failed"}', values: "0x3 1x29 0x37"}
      - {series: 'holdfast_owner{instance="a:aer",service="aer",host="a"}', values: "1x5 0x27 1x37"}
      - {series: 'holdfast_pcie_health{instance="a:9100",state="failed"}', values: "0x8 1x33 0x28"}
      - {series: 'holdfast_pcie_trouble{instance="a:9100",function="/var/lib/holdfast",check="disk",severity="error"}', values: "_x9 1x33 stale"}
      - {series: 'holdfast_pcie_trouble{instance="a:9100",function="fabric",check="service",severity="error"}', values: "_x9 1x33 stale"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastDiskFault",host="a"}', value: 1}

  - name: the restart of NATS shows before the full disk, and NATS still stores nothing when the disk has room
    interval: 5s
    input_series:
      - {series: 'holdfast_disk_fault{instance="a:9468",service="fabric",host="a",component="ledger"}', values: "0x4 1x22 0x43"}
      - {series: 'holdfast_bus_connected{instance="a:9468",service="fabric"}', values: "1x3 0 1x66"}
      - {series: 'holdfast_bus_connected{instance="a:9468",service="aer"}', values: "1x3 0 1x66"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="healthy"}', values: "1x3 0x67"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="failed"}', values: "0x3 1x67"}
    promql_expr_test:
      - expr: *fired
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="HoldfastDiskFault",host="a"}', value: 1}
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastDiskFault",host="a"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="NATS"}', value: 1}

  - name: a disk alert that is pending again and again does not hide that NATS stores nothing
    interval: 5s
    input_series:
      - {series: 'holdfast_disk_fault{instance="a:9468",service="fabric",host="a",component="ledger"}', values: "0 1 0 1 0 1 0 1 0 1 0 1 0"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="healthy"}', values: "0x12"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="failed"}', values: "1x12"}
    promql_expr_test:
      - expr: *fired
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="HoldfastCannotRecover",host="a",component="NATS"}', value: 1}

  - name: a pending disk alert does not interrupt the firing alert for NATS
    interval: 5s
    input_series:
      - {series: 'holdfast_disk_fault{instance="a:9468",service="fabric",host="a",component="ledger"}', values: "0x5 1 0x5"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="healthy"}', values: "0x12"}
      - {series: 'holdfast_health{instance="a:9468",service="aer",host="a",component="NATS",state="failed"}', values: "1x12"}
    promql_expr_test:
      - expr: group by (alertname, alertstate) (ALERTS{severity="critical"})
        eval_time: 30s
        exp_samples:
          - {labels: '{alertname="HoldfastDiskFault",alertstate="pending"}', value: 1}
          - {labels: '{alertname="HoldfastCannotRecover",alertstate="firing"}', value: 1}

  - name: the coordinator is down during a recovery
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:coordinator",service="coordinator",host="a"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_lease_silent_seconds{host="a",lease="r-1"}', values: "0x3 5+5x23 0x43"}
      - {series: 'holdfast_lease_allowed_seconds{host="a",lease="r-1"}', values: "5x70"}
      - {series: 'holdfast_mask_age_seconds{host="a",lease="r-1",cause="dpc"}', values: "1x70"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="coordinator"}', value: 1}

  - name: a quarantine whose only function has failed
    interval: 5s
    input_series:
      - {series: 'holdfast_quarantined{host="a",port="0000:00:02.0"}', values: "1x12"}
      - {series: 'holdfast_quarantined_function{host="a",port="0000:00:02.0",function="0000:3b:00.0"}', values: "1x12"}
      - {series: 'holdfast_health{instance="a:kernel",service="kernel",host="a",component="0000:3b:00.0",state="failed"}', values: "1x12"}
    promql_expr_test:
      - expr: *fired
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="HoldfastQuarantine",host="a"}', value: 1}

  - name: two hosts are down, and the services of one return slowly
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:fabric",service="fabric"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="NATS",state="healthy"}', values: "1x3 stale _x22 1x43"}
      - {series: 'up{job="holdfast",instance="a:aer",service="aer"}', values: "1x3 0x29 1x37"}
      - {series: 'holdfast_health{instance="a:aer",service="aer",host="a",component="NATS",state="healthy"}', values: "1x3 stale _x28 1x37"}
      - {series: 'up{job="holdfast",instance="a:page",service="page"}', values: "1x3 0x29 1x37"}
      - {series: 'holdfast_bus_connected{instance="a:fabric",service="fabric"}', values: "1x3 stale _x22 0x4 1x38"}
      - {series: 'holdfast_health{instance="a:fabric",service="fabric",host="a",component="fabric",state="failed"}', values: "0x3 stale _x22 1x4 0x38"}
      - {series: 'up{job="holdfast",instance="b:fabric",service="fabric",host="b"}', values: "0x70"}
      - {series: 'up{job="holdfast",instance="b:aer",service="aer",host="b"}', values: "0x70"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="all"}', value: 1}
          - {labels: '{alertname="HoldfastServiceDown",host="b",service="all"}', value: 1}

  - name: a host with a monitor reboots, and the monitor starts first
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:9468",host="a",service="monitor"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_service_up{instance="a:9468",host="a",service="aer",endpoint="e:1"}', values: "1x3 stale _x22 0x5 1x37"}
      - {series: 'holdfast_bus_connected{instance="a:9468",host="a",service="monitor",endpoint="e:2"}', values: "1x3 stale _x22 0x5 1x37"}
      - {series: 'holdfast_bus_connected{instance="a:9468",host="a",service="fabric",endpoint="e:3"}', values: "1x3 stale _x22 0x5 1x37"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="monitor"}', value: 1}

  - name: check finds a lost device while a service is down
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:aer",service="aer",host="a"}', values: "1x3 0x23 1x43"}
      - {series: 'holdfast_pcie_health{instance="node:9100",host="a",state="failed"}', values: "0x8 1x33 0x28"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="aer",check="service",severity="error"}', values: "_x9 1x33 stale"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="0000:01:00.0",check="lost",severity="error"}', values: "_x9 1x33 stale"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="aer"}', value: 1}
          - {labels: '{alertname="HoldfastCheckFailed",host="a"}', value: 1}

  - name: check finds a dead service behind a dead monitor
    interval: 5s
    input_series:
      - {series: 'up{job="holdfast",instance="a:9468",host="a",service="monitor"}', values: "0x70"}
      - {series: 'holdfast_pcie_health{instance="node:9100",host="a",state="failed"}', values: "0x8 1x33 0x28"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="aer",check="service",severity="error"}', values: "_x9 1x33 stale"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastServiceDown",host="a",service="monitor"}', value: 1}
          - {labels: '{alertname="HoldfastCheckFailed",host="a"}', value: 1}

  - name: a quarantine with its two functions, a failed card with two functions, and two lost cards
    interval: 5s
    input_series:
      - {series: 'holdfast_quarantined{host="a",port="0000:00:02.0"}', values: "1x70"}
      - {series: 'holdfast_quarantined_function{host="a",port="0000:00:02.0",function="0000:3b:00.0"}', values: "1x70"}
      - {series: 'holdfast_quarantined_function{host="a",port="0000:00:02.0",function="0000:3b:00.1"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:kernel",service="kernel",host="a",component="0000:3b:00.0",state="failed"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:kernel",service="kernel",host="a",component="0000:3b:00.1",state="failed"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:kernel",service="kernel",host="a",component="0000:5e:00.0",state="failed"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:kernel",service="kernel",host="a",component="0000:5e:00.1",state="failed"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:hotplug",service="hotplug",host="a",component="0000:00:1c.0",state="failed"}', values: "1x70"}
      - {series: 'holdfast_health{instance="a:hotplug",service="hotplug",host="a",component="0000:00:1c.4",state="failed"}', values: "1x70"}
      - {series: 'holdfast_pcie_health{instance="node:9100",host="a",state="failed"}', values: "1x70"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="0000:00:02.0",check="quarantine",severity="error"}', values: "1x70"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="0000:3b:00.1",check="driver_failed",severity="error"}', values: "1x70"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="0000:5e:00.1",check="driver_failed",severity="error"}', values: "1x70"}
    promql_expr_test:
      - expr: *fired
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="HoldfastQuarantine",host="a"}', value: 1}
          - {labels: '{alertname="HoldfastDeviceFailed",host="a",component="0000:5e:00.0"}', value: 1}
          - {labels: '{alertname="HoldfastDeviceFailed",host="a",component="0000:00:1c.0"}', value: 1}
          - {labels: '{alertname="HoldfastDeviceFailed",host="a",component="0000:00:1c.4"}', value: 1}

  - name: a quarantine replaces the alert of an unstable card
    interval: 5s
    input_series:
      - {series: 'holdfast_unstable_errors{host="a",function="0000:03:00.0",slot="1",kind="outage",period="1 h"}', values: "3x10 8x60"}
      - {series: 'holdfast_quarantined_function{host="a",port="0000:02:00.0",function="0000:03:00.0"}', values: "_x40 1x30"}
      - {series: 'holdfast_pcie_health{instance="node:9100",host="a",state="degraded"}', values: "1x70"}
      - {series: 'holdfast_pcie_trouble{instance="node:9100",host="a",function="0000:03:00.0",check="unstable",severity="warning"}', values: "1x70"}
    alert_rule_test:
      - eval_time: 2m
        alertname: HoldfastDeviceUnstable
        exp_alerts:
          - exp_labels: {severity: warning, host: a, function: "0000:03:00.0", slot: "1", kind: outage, period: 1 h}
            exp_annotations:
              summary: "a: 0000:03:00.0 in slot 1 had 8 outages in 1 h"
              description: >-
                The card still works, but keeps failing. Run
                `holdfast history 0000:03:00.0 --since 1d --explain --host a`, and plan its replacement.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfastdeviceunstable
      - {eval_time: 5m, alertname: HoldfastDeviceUnstable, exp_alerts: []}

  - name: a lost hub is a warning after five minutes, and a short outage is none
    interval: 30s
    input_series:
      - {series: 'holdfast_hub_connected{host="a"}', values: "1 0x20"}
      - {series: 'holdfast_hub_connected{host="b"}', values: "1 0x6 1x14"}
    alert_rule_test:
      - {alertname: HoldfastHubDisconnected, eval_time: 3m, exp_alerts: []}
      - alertname: HoldfastHubDisconnected
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, host: a}
            exp_annotations:
              summary: a has no working link to its hub
              description: >-
                The host still protects itself, and keeps its events. On the host, run `holdfast doctor --host a` for the
                reason.
              runbook_url: file:///usr/share/doc/holdfast/docs/alerts.md#holdfasthubdisconnected

  - name: a dead switch pages once, and hides no other card
    interval: 5s
    input_series:
      - {series: 'holdfast_health{instance="a:9468",host="a",component="0000:03:00.0",state="failed"}', values: "1x30"}
      - {series: 'holdfast_health{instance="a:9468",host="a",component="0000:04:00.0",state="failed"}', values: "1x30"}
      - {series: 'holdfast_health{instance="a:9468",host="a",component="0000:3b:00.0",state="failed"}', values: "1x30"}
      - {series: 'holdfast_failed_with_switch{host="a",component="0000:01:00.0",switch="0000:01:00.0"}', values: "_ 1x29"}
      - {series: 'holdfast_failed_with_switch{host="a",component="0000:03:00.0",switch="0000:01:00.0"}', values: "_ 1x29"}
      - {series: 'holdfast_failed_with_switch{host="a",component="0000:04:00.0",switch="0000:01:00.0"}', values: "_ 1x29"}
      - {series: 'holdfast_failed_with_switch{host="a",component="0000:04:00.0",switch="0000:00:01.0"}', values: "1 stale"}
    promql_expr_test:
      - expr: group by (severity, component) (max_over_time(ALERTS{alertstate="firing"}[5m]))
        eval_time: 2m
        exp_samples:
          - {labels: '{severity="critical",component="0000:01:00.0"}', value: 1}
          - {labels: '{severity="critical",component="0000:3b:00.0"}', value: 1}
          - {labels: '{severity="warning",component="0000:03:00.0"}', value: 1}
          - {labels: '{severity="warning",component="0000:04:00.0"}', value: 1}

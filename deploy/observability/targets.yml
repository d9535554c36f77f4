# The services of compose.yaml. Add a standby instance as another target of its service, so that its loss
# raises an alert (see HoldfastStandbyMissing). The label `host` names the host while a target is down.
# The monitor always includes other services' metrics. It is given only the simulator, so that none is read twice.
- {targets: ["monitor:9468"], labels: {service: monitor, host: lab}}
- {targets: ["check:9100"], labels: {job: check, host: lab}}
- {targets: ["fabric:9461"], labels: {service: fabric, host: lab}}
- {targets: ["hotplug:9462"], labels: {service: hotplug, host: lab}}
- {targets: ["aer:9463"], labels: {service: aer, host: lab}}
- {targets: ["dpc:9464"], labels: {service: dpc, host: lab}}
- {targets: ["coordinator:9465"], labels: {service: coordinator, host: lab}}
- {targets: ["page:9467"], labels: {service: page, host: lab}}

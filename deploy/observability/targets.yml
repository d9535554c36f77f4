# The services of compose.yaml. Add a standby instance as another target of its service, so that its loss
# raises an alert (see HoldfastStandbyMissing).
- {targets: ["machine:9460"], labels: {service: machine}}
- {targets: ["fabric:9461"], labels: {service: fabric}}
- {targets: ["hotplug:9462"], labels: {service: hotplug}}
- {targets: ["aer:9463"], labels: {service: aer}}
- {targets: ["dpc:9464"], labels: {service: dpc}}
- {targets: ["coordinator:9465"], labels: {service: coordinator}}
- {targets: ["page:9467"], labels: {service: page}}

# The services of compose.cluster.yaml. Each monitor includes the metrics of its host's simulator.
- {targets: ["monitor-a:9468"], labels: {service: monitor, host: host-a}}
- {targets: ["monitor-b:9468"], labels: {service: monitor, host: host-b}}
- {targets: ["check-a:9100"], labels: {job: check, host: host-a}}
- {targets: ["check-b:9100"], labels: {job: check, host: host-b}}
- {targets: ["fabric-a:9461"], labels: {service: fabric, host: host-a}}
- {targets: ["fabric-b:9461"], labels: {service: fabric, host: host-b}}
- {targets: ["hotplug:9462"], labels: {service: hotplug}}
- {targets: ["aer:9463"], labels: {service: aer}}
- {targets: ["dpc:9464"], labels: {service: dpc}}
- {targets: ["coordinator-1:9465", "coordinator-2:9465"], labels: {service: coordinator}}
# The web UI reports no host. Without one it would raise an alert of its own when NATS is down.
- {targets: ["page:9467"], labels: {service: page, host: host-a}}

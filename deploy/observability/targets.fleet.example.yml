# One target for each host: its monitor. Use this as targets.yml, and do not list the host's other services as well.
# The label `host` names the host in the dashboard while its monitor is down.
- {targets: ["host-a.example.com:9468"], labels: {service: monitor, host: host-a}}
- {targets: ["host-b.example.com:9468"], labels: {service: monitor, host: host-b}}

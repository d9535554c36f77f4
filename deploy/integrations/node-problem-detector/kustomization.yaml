# kubectl apply -k deploy/integrations/node-problem-detector
namespace: kube-system
resources: [daemonset.yaml]
configMapGenerator:
  - name: holdfast-node-problem-detector
    files: [holdfast.json, holdfast-degraded.json, holdfast-check]

# GKE admits the priority of plugins and mounters only in a namespace that has a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata: {{- include "nokv.metadata" (list . "critical") | nindent 2 }}
spec:
  hard: {pods: 1M} # It counts the critical pods of other programs too, so it must not limit them.
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}

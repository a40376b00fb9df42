# Lets pods with `serviceAccountName: train` cordon nodes, for UNBROKEN_HEALTH_CORDON=kubernetes.
# The right to patch nodes also covers their labels and taints, in the whole cluster.
apiVersion: v1
kind: ServiceAccount
metadata: {name: train, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: unbroken-cordon}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: unbroken-cordon}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: unbroken-cordon}
subjects:
  - {kind: ServiceAccount, name: train, namespace: default}

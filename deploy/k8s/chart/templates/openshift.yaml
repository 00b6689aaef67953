{{- include "dfs.defaults" . -}}
{{- if .Values.openshift }}
# OpenShift admits a pod only if its service account may use a constraint that fits the pod.
{{- $unprivileged := list "default" "setup" "csi-controller" "failover" .Values.backup.serviceAccountName | compact }}
{{- $users := dict "privileged" (list "node") "nonroot-v2" $unprivileged "dfs-daemon" (list "daemon") }}
{{- range list "node" "daemon" }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" (list $ .) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- range $constraint, $accounts := $users }}
{{- $name := print "scc-" $constraint }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
rules:
  - {apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [{{ $constraint }}], verbs: [use]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ quote . }}, namespace: {{ quote $.Values.namespace }}}
  {{- end }}
{{- end }}
---
# The daemons run as user 7400. Their init container gives a host directory to that user.
apiVersion: security.openshift.io/v1
kind: SecurityContextConstraints
metadata:
  name: dfs-daemon
  labels: {app.kubernetes.io/part-of: dfs}
allowHostDirVolumePlugin: {{ not (empty .Values.chunkserver.disks) }}
allowHostIPC: false
allowHostNetwork: false
allowHostPID: false
allowHostPorts: false
allowPrivilegeEscalation: false
allowPrivilegedContainer: false
allowedCapabilities: [CHOWN]
readOnlyRootFilesystem: true
runAsUser: {type: RunAsAny}
fsGroup: {type: RunAsAny}
supplementalGroups: {type: RunAsAny}
seLinuxContext: {type: RunAsAny}
seccompProfiles: [runtime/default]
volumes: [configMap, downwardAPI, emptyDir, {{ if .Values.chunkserver.disks }}hostPath, {{ end }}persistentVolumeClaim, projected, secret]
{{- end }}

{{/* The variables of format.sh. Takes (list $ DATA). */}}
{{- define "dfs.formatEnv" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- {name: DATA, value: {{ last . }}}
{{- if not (or (first .).Values.existingSecret (include "dfs.hasGenerated" (first .))) }}
- {name: RELOCATE, value: "1"}  # the hosts in the cluster map are the names of the nodes
{{- end }}
- {name: SETUP, value: /etc/dfs-setup}
- {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
{{- end -}}

{{/* The arguments of format.sh, beginning with its name. Takes (list $ ROLE MEMBER PORT). */}}
{{- define "dfs.formatArgs" -}}
{{- $role := index . 1 -}}
- format.sh
- --cluster-map=/etc/dfs/map
- --authority=/etc/dfs-authority/authority.pem
- --name={{ index . 2 }}
- --role={{ $role }}
- --join=tcp://$(POD_NAME).{{ list $role (first .).Values.namespace "svc" (first .).Values.clusterDomain | compact | join "." }}:{{ last . }}
{{- end -}}

{{- define "dfs.formatMounts" -}}
- {name: data, mountPath: /data}
- {name: cluster, mountPath: /etc/dfs, readOnly: true}
- {name: tmp, mountPath: /tmp}
- {name: authority, mountPath: /etc/dfs-authority, readOnly: true}
- {name: setup, mountPath: /etc/dfs-setup, readOnly: true}
{{- end -}}

{{/*
The socket at which the node's mounts get the chunkserver's files, to read them directly. They reach the pod's /tmp through
kubelet's directory, which only root can enter, so the chunkserver needs no host directory.
*/}}
{{- define "dfs.localReadsEnv" -}}
{{- if .Values.localReads }}
- name: POD_UID
  valueFrom: {fieldRef: {fieldPath: metadata.uid}}
- {name: DFS_READ_SOCKET_DIR, value: /tmp}
- name: DFS_READ_SOCKET_HOST_DIR
  value: {{ print (clean .Values.kubeletDir) "/pods/$(POD_UID)/volumes/kubernetes.io~empty-dir/tmp" | quote }}
{{- end }}
{{- end -}}

{{/* The hook and the probes of a daemon's container. Takes the name of its metrics port. */}}
{{- define "dfs.daemonProbes" -}}
lifecycle:
  preStop:  # the mounts of a node that shuts down still commit
    exec: {command: [sh, -c, "sleep 10; kill -INT 1"]}  # SIGTERM would wait for the node's mounts
startupProbe:
  httpGet: {path: /metrics, port: {{ . }}}
  periodSeconds: 2
  failureThreshold: 300  # the port opens before the data is loaded, so a large disk needs no more
# Rolling updates and evictions wait for this; dfs itself ignores it.
readinessProbe:
  httpGet: {path: /healthz, port: {{ . }}}
  periodSeconds: 5
  timeoutSeconds: 5
# Checks only that the daemon responds: a restart does not fix a full disk, and the node still serves reads.
livenessProbe:
  httpGet: {path: /metrics, port: {{ . }}}
  periodSeconds: 10
  timeoutSeconds: 10
  failureThreshold: 6
{{- end -}}

{{/*
The chunkserver of a further disk. All disks of a node are in one pod, so a rollout or a drain stops one node at a time.
The container formats its own disk, because a failed init container would stop the other disks. Takes (list $ VALUES DISK).
*/}}
{{- define "dfs.diskContainer" -}}
{{- $root := first . -}}
{{- $disk := last . -}}
- name: {{ $disk.name }}
  {{- include "dfs.container" (initial .) | nindent 2 }}
    {{- include "dfs.formatEnv" (list $root (printf "/%s/chunkserver" $disk.name)) | nindent 4 }}
    - {name: FIRST, value: /data}
    - {name: DISK, value: {{ quote $disk.path }}}
    - {name: ALLOW_DIRECTORY, value: "{{ if $disk.allowDirectory }}1{{ end }}"}
    - {name: GLIBC_TUNABLES, value: glibc.malloc.hugetlb=1}
    {{- include "dfs.localReadsEnv" $root | indent 4 }}
    - name: DFS_OUTLIVE_MOUNTS_OF  # programs can still save in a reboot
      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  {{- include "dfs.lockedContainer" $root | nindent 2 }}
  args:
    - sh
    - -ec
    - | {{- $root.Files.Get "disk.sh" | trim | nindent 6 }}
      (
      {{- $root.Files.Get "format.sh" | trim | nindent 6 }}
      )
      exec python -m chunkserver --data "$DATA" --map /etc/dfs/map --listen "tcp://*:{{ $disk.rpc }}" --metrics "*:{{ $disk.metrics }}"
    {{- include "dfs.formatArgs" (list $root "chunkserver" (print "$(POD_NAME)-" $disk.name) $disk.rpc) | nindent 4 }}
  terminationMessagePolicy: FallbackToLogsOnError
  ports:
    - {name: {{ $disk.name }}-rpc, containerPort: {{ $disk.rpc }}}
    - {name: {{ $disk.name }}-metrics, containerPort: {{ $disk.metrics }}}
  {{- include "dfs.daemonProbes" (print $disk.name "-metrics") | nindent 2 }}
  volumeMounts:
    {{- include "dfs.formatMounts" $root | nindent 4 }}
    - {name: {{ $disk.name }}, mountPath: /{{ $disk.name }}}
{{- end -}}

{{/* Fails if the values omit a disk that serves, because the rollout would stop all replicas on such disks. Takes (list $ STATEFULSET). */}}
{{- define "dfs.checkDroppedDisks" -}}
{{- $values := (first .).Values -}}
{{- range until (int (dig "spec" "replicas" 0 (last .))) -}}
  {{- $pod := print "chunkserver-" . -}}
  {{- range lookup "v1" "Pod" $values.namespace $pod | dig "status" "containerStatuses" list -}}
    {{- if and .ready (gt (trimPrefix "disk" .name | atoi) (len $values.chunkserver.disks)) -}}
      {{- fail (printf "chunkserver.disks lacks %s-%s, which still serves data: keep its entry, or first remove the disk as \"Several disks\" in docs/kubernetes-nodes.md describes" $pod .name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- include "dfs.defaults" . -}}
{{- $roles := dict "metadata" 7401 "chunkserver" 7402 }}
{{- if .Values.externalCluster }}
  {{- if lookup "apps/v1" "StatefulSet" .Values.namespace "metadata" }}
    {{- fail "externalCluster would stop the daemons of this installation, which hold the data of its claims: uninstall it first" }}
  {{- end }}
  {{- $roles = dict }}
{{- end }}
{{- range $role, $port := $roles }}
{{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9100" "kubectl.kubernetes.io/default-container" $role }}
{{- $values := deepCopy (get $.Values $role) }}
{{- $_ := merge ($values.podAnnotations | default dict) $scrape | set $values "podAnnotations" }}
{{- $live := lookup "apps/v1" "StatefulSet" $.Values.namespace $role }}
{{- /* A StatefulSet that was applied with `replicas` keeps the field, because removing it would scale to one pod. */}}
{{- $fixed := or (not $.Values.growWithNodes) (include "dfs.hasGenerated" $) (and $live (not (dig "metadata" "annotations" "csi.dfs/replicas" "" $live))) }}
{{- /* Kubernetes refuses any change of a claim template. NOTES.txt reports values that differ from it. */}}
{{- if $live }}
  {{- $claim := (first $live.spec.volumeClaimTemplates).spec }}
  {{- $_ := set $values "storage" $claim.resources.requests.storage }}
  {{- $_ := set $values "storageClass" $claim.storageClassName }}
{{- end }}
{{- $disks := list }}
{{- $paths := list }}
{{- range $index, $disk := $values.disks }}
  {{- if has (clean $disk.path) $paths }}
    {{- fail (printf "chunkserver.disks has %s twice: give each disk its own path" $disk.path) }}
  {{- end }}
  {{- $paths = append $paths (clean $disk.path) }}
  {{- $position := add1 $index }}
  {{- $disks = dict "name" (print "disk" $position) "rpc" (add $port $position) "metrics" (add 9100 $position) | merge $disk | append $disks }}
{{- end }}
{{- if eq $role "chunkserver" }}{{ include "dfs.checkDroppedDisks" (list $ $live) }}{{ end }}
{{- $mayUseHost := or $disks (and $.Values.hostPath (not $values.storageClass)) }}
{{- if $mayUseHost }}
  {{- /* An autoscaler would delete the directory with its node. */}}
  {{- $_ := merge $values.podAnnotations (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "false" "karpenter.sh/do-not-disrupt" "true") }}
{{- end }}
{{- range $.Values.storageClasses }}
  {{- if or (eq .name (toString $values.storageClass)) (and .default (kindIs "invalid" $values.storageClass)) }}
    {{- fail (printf "%s would keep its data in dfs's own class %s: set metadata.storageClass and chunkserver.storageClass to another class, or to \"\" for a host directory. Installed StatefulSets must be recreated for that: see \"Growing the disks\" in docs/kubernetes.md" $role .name) }}
  {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (list $ $role) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # peers find each other before they are ready
  selector: {app.kubernetes.io/name: {{ $role }}}
  ports:
    - {name: rpc, port: {{ $port }}, targetPort: rpc}
    - {name: metrics, port: 9100, targetPort: metrics}
    {{- range $disks }}
    - {name: {{ .name }}-rpc, port: {{ .rpc }}}
    - {name: {{ .name }}-metrics, port: {{ .metrics }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" (list $ $role) | nindent 2 }}
spec:  # the setup pod sets maxUnavailable while evictions are safe
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $role }}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "dfs.metadata" (list $ $role) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $role }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: rpc}
        {{- range $disks }}
        - {port: {{ .rpc }}}
        {{- end }}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ $.Values.monitoringNamespace | quote }}}
      ports:
        - {port: metrics}
        {{- range $disks }}
        - {port: {{ .metrics }}}
        {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "dfs.metadata" (list $ $role) | nindent 2 }}
  {{- if not $fixed }}
  annotations:
    csi.dfs/replicas: {{ $values.replicas | quote }}  # the setup pod scales up to this number
    csi.dfs/grow-after-minutes: {{ int $.Values.growAfterMinutes | quote }}
  {{- end }}
spec:
  {{- if $fixed }}
  replicas: {{ $values.replicas }}
  {{- end }}
  serviceName: {{ $role }}
  podManagementPolicy: Parallel
  minReadySeconds: 10  # a rolling update leaves each pod time to catch up before the next one stops
  {{- include "dfs.pods" (list $ $role $values) | nindent 2 }}
      {{- include "dfs.constrainedAccount" (list $ "daemon") | indent 6 }}
      terminationGracePeriodSeconds: 40
      {{- include "dfs.unprivilegedPod" $ | nindent 6 }}
        fsGroupChangePolicy: OnRootMismatch
        {{- if and $.Values.seLinuxOptions (or $disks (not $values.storageClass)) }}
        seLinuxOptions: {{ toJson $.Values.seLinuxOptions }}
        {{- end }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: {{ $role }}}
      topologySpreadConstraints:
        - topologyKey: {{ $.Values.zoneLabel | quote }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $role }}}
      initContainers:
        {{- if $mayUseHost }}
        - name: chown  # kubelet creates a host directory for root, and does not apply fsGroup to it
          {{- include "dfs.container" (list $ $values) | nindent 10 }}
          # A failed disk must stop only its own container, which reports the cause.
          args: [{{ if $disks }}sh, -c, '"$@" || true', sh, {{ end }}find, /data, {{ range $disks }}/{{ .name }}, {{ end }}-maxdepth, "0", -uid, "0", -gid, "0", "!", -perm, -o+w, -exec, chown, "7400:7400", "{}", +]
          workingDir: /
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range $disks }}
            - {name: {{ .name }}, mountPath: /{{ .name }}}
            {{- end }}
        {{- end }}
        - name: format
          {{- include "dfs.container" (list $ $values) | nindent 10 }}
            {{- include "dfs.formatEnv" (list $ (print "/data/" $role)) | nindent 12 }}
          {{- include "dfs.lockedContainer" $ | nindent 10 }}
          args:
            - sh
            - -ec
            - | {{- $.Files.Get "format.sh" | trim | nindent 14 }}
            {{- include "dfs.formatArgs" (list $ $role "$(POD_NAME)" $port) | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts: {{- include "dfs.formatMounts" $ | nindent 12 }}
      containers:
        - name: {{ $role }}
          {{- include "dfs.container" (list $ $values) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}  # for `kubectl exec`
            - name: DFS_OUTLIVE_MOUNTS_OF  # programs can still save in a reboot
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if eq $role "chunkserver" }}
            - {name: GLIBC_TUNABLES, value: glibc.malloc.hugetlb=1}  # buffers in huge pages
            {{- include "dfs.localReadsEnv" $ | indent 12 }}
            {{- end }}
          {{- include "dfs.lockedContainer" $ | nindent 10 }}
          # args, not command: the image's entry point (tini) forwards signals and reaps child processes.
          args: [python, -m, {{ $role }}, --data, /data/{{ $role }}, --map, /etc/dfs/map, --listen, "tcp://*:{{ $port }}", --metrics, "*:9100"]
          ports:
            - {name: rpc, containerPort: {{ $port }}}
            - {name: metrics, containerPort: 9100}
          {{- include "dfs.daemonProbes" "metrics" | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
        {{- range $disks }}
        {{- include "dfs.diskContainer" (list $ $values .) | nindent 8 }}
        {{- end }}
      volumes:
        {{- include "dfs.clusterVolume" $ | nindent 8 }}
        - name: tmp
          emptyDir: {}
        - name: authority
          secret: {secretName: {{ $.Values.existingSecret | default "dfs-authority" | quote }}, defaultMode: 0400}
        - name: setup
          configMap: {name: dfs-setup}
        {{- range $disks }}
        - name: {{ .name }}
          hostPath: {path: {{ quote .path }}, type: DirectoryOrCreate}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1  # the API server adds these two, which Argo CD would report as a difference
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- if kindIs "string" $values.storageClass }}
        storageClassName: {{ $values.storageClass | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ toJson $values.storage }}}
{{- end }}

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
{{- $mayUseHost := and $.Values.hostPath (not $values.storageClass) }}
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
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ $.Values.monitoringNamespace | quote }}}
      ports:
        - {port: metrics}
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
        {{- if and $.Values.seLinuxOptions (not $values.storageClass) }}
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
          args: [find, /data, -maxdepth, "0", -uid, "0", -gid, "0", "!", -perm, -o+w, -exec, chown, "7400:7400", "{}", +]
          workingDir: /
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /data}
        {{- end }}
        - name: format
          {{- include "dfs.container" (list $ $values) | nindent 10 }}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: DATA, value: /data/{{ $role }}}
            {{- if not (or $.Values.existingSecret (include "dfs.hasGenerated" $)) }}
            - {name: RELOCATE, value: "1"}  # the hosts in the cluster map are the names of the nodes
            {{- end }}
            - {name: SETUP, value: /etc/dfs-setup}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
          {{- include "dfs.lockedContainer" $ | nindent 10 }}
          args:
            - sh
            - -ec
            - | {{- $.Files.Get "format.sh" | trim | nindent 14 }}
            - format.sh
            - --cluster-map=/etc/dfs/map
            - --authority=/etc/dfs-authority/authority.pem
            - --name=$(POD_NAME)
            - --role={{ $role }}
            - --join=tcp://$(POD_NAME).{{ list $role $.Values.namespace "svc" $.Values.clusterDomain | compact | join "." }}:{{ $port }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: authority, mountPath: /etc/dfs-authority, readOnly: true}
            - {name: setup, mountPath: /etc/dfs-setup, readOnly: true}
      containers:
        - name: {{ $role }}
          {{- include "dfs.container" (list $ $values) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}  # for `kubectl exec`
            {{- if eq $role "chunkserver" }}
            - {name: GLIBC_TUNABLES, value: glibc.malloc.hugetlb=1}  # buffers in huge pages
            {{- end }}
          {{- include "dfs.lockedContainer" $ | nindent 10 }}
          # args, not command: the image's entry point (tini) forwards signals and reaps child processes.
          args: [python, -m, {{ $role }}, --data, /data/{{ $role }}, --map, /etc/dfs/map, --listen, "tcp://*:{{ $port }}", --metrics, "*:9100"]
          ports:
            - {name: rpc, containerPort: {{ $port }}}
            - {name: metrics, containerPort: 9100}
          lifecycle:
            preStop:  # a node that shuts down stops its mounts at the same moment, and they still commit
              exec: {command: [sleep, "10"]}
          startupProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 2
            failureThreshold: 300  # the port opens before the data is loaded, so a large disk needs no more
          # Rolling updates and evictions wait for this; dfs itself ignores it.
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # Checks only that the daemon responds: a restart does not fix a full disk, and the node still serves reads.
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "dfs.clusterVolume" $ | nindent 8 }}
        - name: tmp
          emptyDir: {}
        - name: authority
          secret: {secretName: {{ $.Values.existingSecret | default "dfs-authority" | quote }}, defaultMode: 0400}
        - name: setup
          configMap: {name: dfs-setup}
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

{{- if .Values.backups.enabled }}
{{- $name := include "trioquorum.name" . -}}
# `helm uninstall` keeps this volume, but `kubectl delete -f` deletes it with all backups.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec: {{- include "trioquorum.claim" .Values.backups | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-backup
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
data:
  # A backup connects to the leader as a server would.
  peers.toml: |
    {{- if .Values.peerTls.secret }}
    [peer_tls]
    key_file = "/secrets/peer-tls/tls.key"
    certificate_file = "/secrets/peer-tls/tls.crt"
    trust_file = "/secrets/peer-tls/ca.crt"
    {{- end }}
    {{- range until (int (include "trioquorum.podCount" .)) }}
    {{- $host := printf "%s-%d.%s-peers" $name . $name }}
    [[peer]]
    id = {{ add1 . }}
    quorum = "tcp://{{ $host }}:2888"
    election = "tcp://{{ $host }}:3888"
    {{- if not $.Values.clientTls.secret }}
    client = "tcp://{{ $host }}:2181"
    {{- end }}
    {{- end }}
  {{- /* Helm must not create this Job, or a rollback could repeat a restore. */}}
  restore.yaml: |
    # Restores a backup into the volume of one stopped server, and keeps the old data beside it.
    # Replace the two placeholders as ops/docs/containers.md shows.
    apiVersion: batch/v1
    kind: Job
    metadata: {generateName: {{ $name }}-restore-POD_NUMBER-}
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          {{- include "trioquorum.podFields" . | nindent 10 }}
          containers:
            - name: restore
              {{- include "trioquorum.containerFields" . | nindent 14 }}
              command:
                - /bin/sh
                - -ec
                - |
                  backup=/backups/BACKUP_NAME
                  trioquorum restore "$backup" /unused/data --dry-run # Verify the backup before any data is moved.
                  for old in /data/version-2 /datalog/version-2; do
                    [ ! -e $old ] || mv -T $old "$old.before-restore-$(date +%s)"
                  done
                  trioquorum restore "$backup" /data --log-dir /datalog
              volumeMounts:
                - {name: data, mountPath: /data, subPath: data}
                - {name: data, mountPath: /datalog, subPath: datalog}
                - {name: backups, mountPath: /backups, readOnly: true}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-POD_NUMBER}}
            - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backups.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3000 # A backup that hangs must not block the next one.
      backoffLimit: 2
      template:
        metadata:
          labels: {{- include "trioquorum.labels" . | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          {{- include "trioquorum.podFields" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "trioquorum.containerFields" . | nindent 14 }}
              # The log begins with the names of the earlier backups, even if this one fails.
              command:
                - /bin/sh
                - -c
                - ls /backups; exec trioquorum backup /backups --keep {{ int .Values.backups.keep }} --ensemble /config/peers.toml
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: config, mountPath: /config, readOnly: true}
                {{- if .Values.peerTls.secret }}
                - {name: peer-tls, mountPath: /secrets/peer-tls, readOnly: true}
                {{- end }}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}
            - {name: config, configMap: {name: {{ $name }}-backup}}
            {{- if .Values.peerTls.secret }}
            - name: peer-tls
              {{- include "trioquorum.tlsVolume" .Values.peerTls | nindent 14 }}
            {{- end }}
{{- end }}

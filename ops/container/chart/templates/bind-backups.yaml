{{- $name := include "trioquorum.name" . }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-backups" $name) }}
{{- if and .Values.backups.enabled (ne (dig "status" "phase" "" $claim) "Bound") }}
{{- $pod := include "trioquorum.podFields" . }}
{{- $container := include "trioquorum.containerFields" . -}}
# Most storage classes bind a volume only when a pod uses it. Without this Job, `helm install --wait` would wait for
# the first backup. A Job cannot change, so its name includes a hash of its settings.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-bind-{{ print $pod $container | sha256sum | trunc 8 }}
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
spec:
  template:
    spec:
      restartPolicy: Never
      {{- $pod | nindent 6 }}
      containers:
        - name: bind
          {{- $container | nindent 10 }}
          command: [/bin/true]
          volumeMounts: [{name: backups, mountPath: /backups}]
      volumes: [{name: backups, persistentVolumeClaim: {claimName: {{ $name }}-backups}}]
{{- end }}

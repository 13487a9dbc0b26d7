{{- $name := include "trioquorum.name" . }}
{{- $labels := merge (deepCopy .Values.monitoring.labels) (include "trioquorum.labels" . | fromYaml) }}
{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "trioquorum.labels" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: admin
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.rules }}
{{- $rules := .Files.Get "files/alerts.yaml" | replace "RELEASE_NAMESPACE" .Release.Namespace | replace "RELEASE_NAME" $name }}
{{- if ne (include "trioquorum.backups" . | fromJson).schedule "@hourly" }}
{{- /* The alert expects a success within two hours. On another schedule, it expects one after the last start. */}}
{{- $rules = replace "> time() - 7200" ">= kube_cronjob_status_last_schedule_time" $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- $rules | trim | nindent 2 }}
  {{- /* A pod without an address is no target, so the other alerts have no series to evaluate. */}}
  - name: zookeeper-targets
    rules:
    - alert: ZooKeeperNoTargets
      expr: absent(up{job="{{ $name }}", namespace="{{ .Release.Namespace }}"})
      for: 2m
      labels:
        severity: critical
      annotations:
        summary: Prometheus finds no server to scrape; check whether the pods of {{ $name }} run
{{- end }}

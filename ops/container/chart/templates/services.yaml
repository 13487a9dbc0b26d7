{{- $name := include "trioquorum.name" . }}
{{- $ports := include "trioquorum.clientPorts" . | fromYaml -}}
# One load-balanced address, for commands that can be repeated. Its clients can lose their locks when a node fails.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
spec:
  selector: {app: {{ $name }}}
  ports:
    {{- range $port, $number := $ports }}
    - {name: {{ $port }}, port: {{ $number }}}
    {{- end }}
{{- range until (int (include "trioquorum.podCount" .)) }}
---
# The address of one server, which stays the same when its pod is replaced.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "trioquorum.labels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true # After an election, sessions can expire before the next readiness probe.
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}}
  ports:
    {{- range $port, $number := $ports }}
    - {name: {{ $port }}, port: {{ $number }}}
    {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- include "trioquorum.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Peers find each other before any of them serves.
  selector: {app: {{ $name }}}
  ports:
    {{- range $port, $number := $ports }}
    - {name: {{ $port }}, port: {{ $number }}}
    {{- end }}
    - {name: quorum, port: 2888}
    - {name: election, port: 3888}
    {{- if .Values.monitoring.serviceMonitor }}
    - {name: admin, port: 8080}
    {{- end }}

# Three peers, each with a disk of its own: kubectl apply -f ops/container/kubernetes.yaml
# Clients connect to zookeeper-0:2181,zookeeper-1:2181,zookeeper-2:2181
# Warning: `kubectl delete -f` also deletes the backups; see the PersistentVolumeClaim below.
apiVersion: v1
kind: Service
# One load-balanced address, for commands that can be repeated. Its clients can lose their locks when a node fails.
metadata: {name: zookeeper}
spec:
  selector: {app: zookeeper}
  ports: [{name: client, port: 2181}]
---
apiVersion: v1
kind: Service
# Each pod needs a Service like this one, whose IP address stays the same when the pod is replaced.
metadata: {name: zookeeper-0}
spec:
  publishNotReadyAddresses: true # After an election, sessions can expire before the next readiness probe.
  selector: {statefulset.kubernetes.io/pod-name: zookeeper-0}
  ports: [{name: client, port: 2181}]
---
apiVersion: v1
kind: Service
metadata: {name: zookeeper-1}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: zookeeper-1}
  ports: [{name: client, port: 2181}]
---
apiVersion: v1
kind: Service
metadata: {name: zookeeper-2}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: zookeeper-2}
  ports: [{name: client, port: 2181}]
---
apiVersion: v1
kind: Service
metadata: {name: zookeeper-peers}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Peers find each other before any of them serves.
  selector: {app: zookeeper}
  ports: [{name: client, port: 2181}, {name: quorum, port: 2888}, {name: election, port: 3888}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: zookeeper}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: zookeeper}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zookeeper}
spec:
  serviceName: zookeeper-peers
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: zookeeper}}
  template:
    metadata: {labels: {app: zookeeper}}
    spec:
      # The two security contexts meet the "restricted" Pod Security level.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app: zookeeper}}
      containers:
        - name: zookeeper
          # The image built from the Containerfile. For a cluster with a registry, push it there, and change
          # this name and the CronJob's below.
          image: localhost/trioquorum:latest
          imagePullPolicy: IfNotPresent
          # Pods are numbered from 0, peers from 1.
          command: ["/bin/sh", "-c", 'export ZOO_MY_ID=$((${HOSTNAME##*-} + 1)); exec /entrypoint "$@"', "sh"]
          env:
            - name: ZOO_SERVERS
              value: >-
                server.1=zookeeper-0.zookeeper-peers:2888:3888;2181
                server.2=zookeeper-1.zookeeper-peers:2888:3888;2181
                server.3=zookeeper-2.zookeeper-peers:2888:3888;2181
            # A new pod's own name may still resolve to its predecessor's address, which it cannot bind.
            - {name: ZOO_CFG_EXTRA, value: quorumListenOnAllIPs=true}
          ports:
            - {name: client, containerPort: 2181}
            - {name: quorum, containerPort: 2888}
            - {name: election, containerPort: 3888}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # Asks this server alone; `trioquorum status` would ask all, for a second of a core each time.
          readinessProbe:
            httpGet: {path: /ready, port: 8080}
            # The other servers cannot reach a new pod while DNS caches hold its predecessor's address, so the next pod
            # must not stop before then. Unlike minReadySeconds, this delay also applies when nodes are drained.
            initialDelaySeconds: 30
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data, subPath: data}
            - {name: data, mountPath: /datalog, subPath: datalog}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
# `kubectl delete -f` of this file deletes this volume with all backups. To keep them, delete only the workloads:
# kubectl delete statefulset/zookeeper cronjob/zookeeper-backup
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: zookeeper-backups}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
---
# A backup every hour, of which the newest 48 are kept. kubernetes-restore.yaml restores one.
apiVersion: batch/v1
kind: CronJob
metadata: {name: zookeeper-backup}
spec:
  schedule: "@hourly"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3000 # A backup that hangs must not block the next one.
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            fsGroup: 1000
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              # The same image as the servers' above.
              image: localhost/trioquorum:latest
              imagePullPolicy: IfNotPresent
              # The log begins with the names of the earlier backups, even if this one fails.
              command:
                - /bin/sh
                - -c
                - >-
                  ls /backups; exec trioquorum backup /backups --keep 48 --ensemble
                  zookeeper-0.zookeeper-peers:2181,zookeeper-1.zookeeper-peers:2181,zookeeper-2.zookeeper-peers:2181
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts: [{name: backups, mountPath: /backups}]
          volumes: [{name: backups, persistentVolumeClaim: {claimName: zookeeper-backups}}]

# Three brokers with keys, a Kafka listener with TLS, and the console. Needs Kubernetes 1.32 or
# later, three nodes and a ZooKeeper ensemble. docs/operations/kubernetes.md has the steps.
apiVersion: v1
kind: Service
metadata:
  name: ringlog
spec:
  clusterIP: None
  # Brokers must find each other while they start, and while they hand over leadership to stop.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ringlog}
  ports:
    - {name: clients, port: 5555}
    - {name: peers, port: 5556}
    - {name: kafka, port: 9092}
    - {name: metrics, port: 9555}
---
# The metrics port has no login, and shows the names of topics, groups and users.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringlog
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: ringlog}
  policyTypes: [Ingress]
  ingress:
    # These ports need a key or a login. The last two are the external listeners.
    - ports: [{port: 5555}, {port: 9092}, {port: 6555}, {port: 9093}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: ringlog}
      ports: [{port: 5556}]
    # Replace these labels with those of your Prometheus. The probes come from the node, which a
    # policy never blocks.
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports: [{port: 9555}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringlog
spec:
  maxUnavailable: 1
  # A broker that is catching up is not ready, so the next drain or rollout waits for it.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/name: ringlog}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringlog
spec:
  serviceName: ringlog
  replicas: 3
  # A pod's ordinal is its broker ID, and 0 is reserved for standalone brokers.
  ordinals: {start: 1}
  # All pods start together, so one that cannot start never holds back the majority.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate stops a ready broker even while another is down. So a change
  # restarts nothing until you run kubernetes-rollout.sh, which keeps to the disruption budget.
  # The null removes the default that Kubernetes adds to a StatefulSet without a strategy.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app.kubernetes.io/name: ringlog}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringlog}
    spec:
      automountServiceAccountToken: false
      # Longer than stop_timeout_ms, so that a broker can transfer leadership and close its logs.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: ringlog}
      # Nodes without this label get no broker. Remove the constraint if yours have no zones.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: ringlog}
      containers:
        - name: broker
          image: ringlog # replace with the name under which you pushed the image
          args: [broker]
          env:
            - {name: RINGLOG_ZOOKEEPER, value: "zookeeper:2181"} # replace with your ensemble
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: RINGLOG_BROKER_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            # Pods get this label from Kubernetes 1.35 on. Without it, each broker is its own rack.
            - name: RINGLOG_RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # The root of a volume may hold other files, such as lost+found.
            - {name: RINGLOG_DATA_DIR, value: /var/lib/ringlog/data}
            - {name: RINGLOG_LISTEN, value: "0.0.0.0:5555"}
            - {name: RINGLOG_ADVERTISE, value: "$(POD).ringlog.$(NAMESPACE).svc:5555"}
            - {name: RINGLOG_PEER_LISTEN, value: "0.0.0.0:5556"}
            - {name: RINGLOG_BROKER_KEY, value: /etc/ringlog/keys/broker.key}
            - {name: RINGLOG_KAFKA_LISTEN, value: "0.0.0.0:9092"}
            - {name: RINGLOG_KAFKA_TLS_CERTIFICATE, value: /etc/ringlog/tls/tls.crt}
            - {name: RINGLOG_KAFKA_TLS_KEY, value: /etc/ringlog/tls/tls.key}
            # For clients outside Kubernetes, enable these lines and apply kubernetes-external.yaml.
            # - {name: RINGLOG_EXTERNAL_LISTEN, value: "0.0.0.0:6555"}
            # - {name: RINGLOG_EXTERNAL_ADVERTISE, value: "$(POD).example.org:6555"}
            # - {name: RINGLOG_KAFKA_EXTERNAL_LISTEN, value: "0.0.0.0:9093"}
            # - {name: RINGLOG_KAFKA_EXTERNAL_ADVERTISE, value: "$(POD).example.org:9093"}
            - {name: RINGLOG_AUTO_BALANCE, value: full}
            # For a continuous backup, enable the next line and `envFrom`.
            # - {name: RINGLOG_OBJECT_STORE, value: "s3://bucket/ringlog?region=eu-west-1"}
            - {name: RINGLOG_METRICS_LISTEN, value: "0.0.0.0:9555"}
            - {name: RINGLOG_METRICS_ALLOW_REMOTE, value: "true"}
          # This Secret holds AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
          # envFrom: [{secretRef: {name: ringlog-backup}}]
          ports:
            - {name: clients, containerPort: 5555}
            - {name: peers, containerPort: 5556}
            - {name: kafka, containerPort: 9092}
            - {name: metrics, containerPort: 9555}
          # /healthz also passes during a long recovery. Both paths take 5 s to report a hang.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 8
            failureThreshold: 6
          # After a start, /readyz fails until the replicas have caught up.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 8
          resources:
            requests: {cpu: "1", memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ringlog}
            - {name: keys, mountPath: /etc/ringlog/keys, readOnly: true}
            - {name: tls, mountPath: /etc/ringlog/tls, readOnly: true}
      volumes:
        - name: keys # broker.key, and zookeeper.auth, which the broker finds beside it
          secret: {secretName: ringlog-keys, defaultMode: 0440}
        - name: tls
          secret: {secretName: ringlog-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: ringlog-console
spec:
  selector: {app.kubernetes.io/name: ringlog-console}
  ports:
    - {name: https, port: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ringlog-console
spec:
  # Logins are kept in the memory of one process.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: ringlog-console}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringlog-console}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: console
          image: ringlog # replace as above
          args:
            - console
            - --listen=0.0.0.0:8080
            - --bootstrap-servers=ringlog-1.ringlog:5555,ringlog-2.ringlog:5555,ringlog-3.ringlog:5555
            - --tls-certificate=/etc/ringlog/tls/tls.crt
            - --tls-key=/etc/ringlog/tls/tls.key
            - --allow-host=ringlog-console # add the name of your ingress
          ports:
            - {name: https, containerPort: 8080}
          readinessProbe:
            httpGet:
              scheme: HTTPS
              path: /static/console.css
              port: https
              # The console refuses the default, which is the pod's IP address.
              httpHeaders: [{name: Host, value: localhost}]
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /etc/ringlog/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: ringlog-tls, defaultMode: 0440}

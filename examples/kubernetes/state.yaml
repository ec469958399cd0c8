# One more node beside fleet.yaml, which keeps the lasting channels on a volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: fleet-state
spec:
  serviceName: fleet
  replicas: 1
  selector:
    matchLabels:
      app: fleet
      role: state
  template:
    metadata:
      labels:
        app: fleet  # for the Service and the NetworkPolicy
        role: state
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 10001  # a new volume belongs to root
      containers:
        - name: node
          image: REGISTRY/fleet
          args: [crdtpubsub, node]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 256Mi}
          ports:
            - name: nodes
              containerPort: 7400
          volumeMounts:
            - {name: state, mountPath: /var/lib/fleet}
          env:
            - name: CRDTPUBSUB_STATE_DIR
              value: /var/lib/fleet
            - name: CRDTPUBSUB_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: CRDTPUBSUB_BIND
              value: tcp://*:7400-7431
            - name: CRDTPUBSUB_SEEDS
              value: dns://fleet:7400
            - name: CRDTPUBSUB_SECRET
              valueFrom:
                secretKeyRef:
                  name: fleet
                  key: secret
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}

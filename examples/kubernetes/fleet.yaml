apiVersion: v1
kind: Service
metadata:
  name: fleet
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: fleet
  ports:
    - name: nodes
      port: 7400
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: fleet
spec:
  replicas: 3
  selector:
    matchLabels:
      app: fleet
      role: worker
  template:
    metadata:
      labels:
        app: fleet
        role: worker
    spec:
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: app
          image: REGISTRY/fleet
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 256Mi}  # a command is a second process in the container
          ports:
            - name: nodes
              containerPort: 7400
            - name: http
              containerPort: 8080
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /live, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: http}
            timeoutSeconds: 5
          env:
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
            - name: CRDTPUBSUB_STATE_DIR
              value: none  # a Deployment's pod has no lasting disk; state.yaml has the volume
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fleet
spec:
  podSelector:
    matchLabels:
      app: fleet
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: fleet
      ports:
        - {protocol: TCP, port: 7400, endPort: 7431}
    - ports:  # the application's own port, from anywhere
        - {protocol: TCP, port: 8080}

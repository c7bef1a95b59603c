# A static pod for the kubelet on a BlueField: copy it to /etc/kubelet.d/. It serves the hosts
# that /etc/kvlane/agent.yaml trusts; docs/reference/deployment.md has the steps.
apiVersion: v1
kind: Pod
metadata:
  name: kvlane-agent
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 100
  securityContext: {runAsNonRoot: true, runAsUser: 4791, runAsGroup: 4791}
  containers:
    - name: agent
      image: localhost/kvlane:0.4.0
      imagePullPolicy: IfNotPresent
      # The agent gets IPC_LOCK, which lifts the memlock limit that the pod inherits.
      command: [setpriv-ipc-lock, --inh-caps=+ipc_lock, --ambient-caps=+ipc_lock, kvlane]
      args: [agent]
      # The agent and each command in the pod read their settings from these.
      env:
        - {name: KVLANE_CONFIG, value: /etc/kvlane/agent.yaml}
        - {name: KVLANE_SET, value: "control.health_listen=0.0.0.0:50059"}
      ports:
        - {name: control, containerPort: 50057}
        - {name: health, containerPort: 50059}
      securityContext:
        # Without a device plug-in, only a privileged container may open /dev/infiniband.
        privileged: true
        readOnlyRootFilesystem: true
      resources:
        # Keep this 512 MiB above all that `kvlane doctor` prints for memory.
        limits: {memory: 6Gi}
      # Liveness is answered from the start's first moment; readiness waits for links and files.
      startupProbe:
        grpc: {port: 50059, service: liveness}
        periodSeconds: 5
        failureThreshold: 60
      readinessProbe:
        grpc: {port: 50059}
        periodSeconds: 5
        timeoutSeconds: 3
      livenessProbe:
        grpc: {port: 50059, service: liveness}
        timeoutSeconds: 5
        failureThreshold: 6
      volumeMounts:
        - {name: config, mountPath: /etc/kvlane, readOnly: true}
        - {name: state, mountPath: /var/lib/kvlane}
        - {name: kernels, mountPath: /var/cache/kvlane}
  volumes:
    - {name: config, hostPath: {path: /etc/kvlane, type: Directory}}
    - {name: state, hostPath: {path: /var/lib/kvlane, type: Directory}}
    - {name: kernels, emptyDir: {}}

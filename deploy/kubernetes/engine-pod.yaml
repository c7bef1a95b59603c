# An engine beside the chart's agents; docs/deploy.md has the steps.
apiVersion: v1
kind: Pod
metadata:
  name: engine
spec:
  # The second group is the agent's, which owns the shared folder.
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, supplementalGroups: [4791]}
  containers:
    - name: engine
      # Build it from deploy/Containerfile.engine, and add your GPUs to its resources.
      image: YOUR/vllm-kvlane
      args:
        - --model=MODEL
        - --kv-transfer-config
        - |
          {"kv_connector": "KvlaneConnector", "kv_role": "kv_both",
           "kv_connector_module_path": "host_driver.integrations.vllm",
           "kv_connector_extra_config": {"target": "kvlane-agent:50057",
                                         "tls_directory": "/run/tls", "salt_file": "/run/salt/salt"}}
      env:
        - {name: HOME, value: /tmp}
      volumeMounts:
        - {name: tls, mountPath: /run/tls, readOnly: true}
        - {name: salt, mountPath: /run/salt, readOnly: true}
        - {name: shm, mountPath: /dev/shm}
        # The path must be the chart's sharedHostPath.
        - {name: shared, mountPath: /var/lib/kvlane-shared}
  volumes:
    - {name: tls, secret: {secretName: engine-tls, defaultMode: 0440}}
    - {name: salt, secret: {secretName: engine-salt, defaultMode: 0440}}
    # vLLM's ranks talk through /dev/shm, and need more than a pod's 64 MiB.
    - {name: shm, emptyDir: {medium: Memory}}
    - {name: shared, hostPath: {path: /var/lib/kvlane-shared, type: Directory}}

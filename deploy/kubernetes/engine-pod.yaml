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
           "kv_connector_extra_config": {"target": "kvlane-agent:50057", "tls_directory": "/run/tls"}}
      env:
        - {name: HOME, value: /tmp}
      volumeMounts:
        - {name: tls, mountPath: /run/tls, readOnly: true}
        # The path must be the chart's sharedHostPath.
        - {name: shared, mountPath: /var/lib/kvlane-shared}
  volumes:
    - {name: tls, secret: {secretName: engine-tls, defaultMode: 0440}}
    - {name: shared, hostPath: {path: /var/lib/kvlane-shared, type: Directory}}

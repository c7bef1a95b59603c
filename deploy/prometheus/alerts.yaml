# Alerts for kvlane agents: list this file under rule_files. The name of the scrape job must contain
# "kvlane".
groups:
  - name: kvlane
    rules:
      - alert: KvlaneAgentDown
        expr: up{job=~".*kvlane.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer; see its log"
      - alert: KvlaneCondition
        # KvlaneLeftDraining gives a drain its time.
        expr: kvlane_condition{condition!="draining"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the condition {{ $labels.condition }}; kvlane status gives the remedy"
      - alert: KvlaneCertificateExpires
        # The condition spares certificates that live only for hours and are renewed in time.
        expr: >-
          kvlane_certificate_expiry_timestamp_seconds - time() < 7 * 86400
          and ignoring (condition) kvlane_condition{condition="certificate_expires"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a certificate or an authority that ends within a week; renew it"
      - alert: KvlaneRestarts
        expr: resets(kvlane_uptime_seconds[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting; see its log"
      - alert: KvlaneLeftDraining
        expr: kvlane_draining == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes no sessions; run kvlane cluster drain --cancel, or restart it"
      - alert: KvlaneDamagedBlocks
        expr: increase(kvlane_damaged_blocks_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has read damaged blocks; check its disks"
      - alert: KvlanePersistentBlocksRefused
        expr: increase(kvlane_refused_persistent_blocks_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses persistent blocks; delete some, or raise nvme.capacity_bytes"
      - alert: KvlaneSessionsRefused
        expr: increase(kvlane_refused_sessions_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses sessions, so engines work without the cache; kvlane status gives the cause"
      - alert: KvlaneParityExhausted
        expr: kvlane_parity_lost_directories >= kvlane_parity_directories
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no parity left; replace the devices, and run kvlane storage rebuild"
      - alert: KvlaneBackupUnverified
        expr: kvlane_backup_verified_age_seconds > 3 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no verified backup of the last three days; see kvlane backup list"
      - alert: KvlaneDirectoryLag
        expr: kvlane_cluster_lag_seconds > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot announce its blocks; see kvlane cluster status"
      - alert: KvlaneAuditRecordsLost
        expr: increase(kvlane_audit_lost_records_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} loses audit records; check the disk of audit.file"

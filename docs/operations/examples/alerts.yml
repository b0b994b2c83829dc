# Prometheus alerting rules. List this file under rule_files in prometheus.yml. The rules assume a scrape job named dfs.
# Severity `page` needs immediate attention; `ticket` can wait until working hours.
groups:
  - name: dfs
    rules:
      - alert: DfsProcessDown
        expr: up{job="dfs"} == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is down"
      - alert: DfsNoLeader
        expr: absent(dfs_meta_is_leader == 1)
        for: 1m
        labels:
          severity: page
        annotations:
          summary: There is no metadata leader; files cannot be opened or written
      - alert: DfsChunksMissing
        expr: dfs_chunks_missing > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} chunks have no live replica; some files are unreadable"
      - alert: DfsChunksEndangered
        expr: dfs_chunks_endangered > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} chunks have only one live replica; one more failure loses data"
      - alert: DfsRepairStalled
        # New chunks are briefly under-replicated, so a busy cluster always has a few. This fires if there have been
        # more than 100 for two hours and their number has fallen by less than 10 %.
        expr: >-
          max without (instance) (min_over_time(dfs_chunks_under_replicated[2h])) > 100
          and max without (instance) (dfs_chunks_under_replicated)
          > 0.9 * max without (instance) (dfs_chunks_under_replicated offset 2h)
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} chunks are under-replicated and repair is not progressing; see dfsctl repair status"
      - alert: DfsRepairOutOfSpace
        expr: dfs_repair_out_of_space == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: No storage node has enough free space for re-replication
      - alert: DfsStorageClassUnmet
        expr: dfs_class_unmet == 1
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "Chunks of the storage class {{ $labels.class }} go to other classes; see dfsctl class"
      - alert: DfsStorageNodeNotAlive
        # This also fires for a node that is down for maintenance, because such a node is suspect.
        expr: dfs_node_state{state=~"suspect|dead"} == 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.node }} is {{ $labels.state }}"
      - alert: DfsStorageNodeFull
        expr: dfs_node_used_bytes / dfs_node_capacity_bytes > 0.8
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.node }} is {{ $value | humanizePercentage }} full"
      - alert: DfsDiskFailed
        expr: dfs_disk_serving == 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.disk }} on {{ $labels.instance }} is offline"
      - alert: DfsDiskReadOnly
        expr: dfs_disk_read_only == 1
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.disk }} on {{ $labels.instance }} is read-only"
      - alert: DfsCorruptReplicas
        expr: dfs_disk_scrub_corrupt_replicas > 0
        labels:
          severity: ticket
        annotations:
          summary: "Scrub found {{ $value }} corrupt replicas in {{ $labels.disk }} on {{ $labels.instance }}; check the disk"
      - alert: DfsScrubOverdue
        # Twice the default --scrub-interval.
        expr: time() - dfs_disk_scrub_end_timestamp_seconds > 28 * 86400
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.disk }} on {{ $labels.instance }} has not been scrubbed for {{ $value | humanizeDuration }}"
      - alert: DfsMetadataNodeLagging
        expr: dfs_meta_member_reachable == 0 or dfs_meta_member_lag_entries > 10000
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.member }} is unreachable or lags behind the leader"
      - alert: DfsMetadataDiskFull
        expr: dfs_meta_disk_free_bytes / dfs_meta_disk_size_bytes < 0.2
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} free disk space"
      - alert: DfsMountStalled
        expr: dfs_mount_oldest_operation_seconds > 60
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "A request has been waiting for {{ $value | humanizeDuration }} on the mount at {{ $labels.instance }}"
      - alert: DfsMountErrors
        expr: sum by (instance) (rate(dfs_mount_operation_errors_total{outcome="failed"}[5m])) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The mount at {{ $labels.instance }} is returning errors to applications"
      - alert: DfsMountCommitFailures
        expr: increase(dfs_mount_commit_failures_total[10m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "File commits have failed on the mount at {{ $labels.instance }}"
      - alert: DfsTransferOverdue
        expr: dfs_mirror_overdue == 1
        labels:
          severity: ticket
        annotations:
          summary: "A mirror or backup of subvolume {{ $labels.subvolume }} is overdue; see dfsctl status"
      - alert: DfsBackupProblem
        expr: dfs_backup_problem == 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "The backups to {{ $labels.repository }} are {{ $labels.problem }}; see dfsctl backup status"

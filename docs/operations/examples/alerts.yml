# Rules for Prometheus: rule_files in prometheus.yml names this file. The job is called dfs, as in monitoring.md.
# Severity: page wakes somebody, ticket can wait until the morning.
groups:
  - name: dfs
    rules:
      - alert: DfsProcessDown
        expr: up{job="dfs"} == 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: DfsNoLeader
        expr: absent(dfs_meta_is_leader == 1)
        for: 1m
        labels:
          severity: page
        annotations:
          summary: No metadata node leads, so nothing can be opened or written
      - alert: DfsChunksMissing
        expr: dfs_chunks_missing > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} chunks have no live copy: files cannot be read"
      - alert: DfsChunksEndangered
        expr: dfs_chunks_endangered > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} chunks have one live copy: one more failure loses data"
      - alert: DfsNotRepaired
        # A chunk that was just written may lack a copy for a moment, so there are always a few under load. With 100 or
        # more, repair has work to do, and this fires if it does less than a tenth of it in two hours.
        expr: >-
          max without (instance) (min_over_time(dfs_chunks_under_replicated[2h])) > 100
          and max without (instance) (dfs_chunks_under_replicated)
          > 0.9 * max without (instance) (dfs_chunks_under_replicated offset 2h)
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} chunks lack copies, and repair hardly makes progress: see dfsctl repair status"
      - alert: DfsRepairHasNoRoom
        expr: dfs_repair_out_of_space == 1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: No storage node has room for copies that are lacking
      - alert: DfsStorageNodeNotAlive
        # A node in maintenance is suspect too while its machine restarts.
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
          summary: "{{ $labels.disk }} of {{ $labels.instance }} is out of service"
      - alert: DfsBadCopies
        expr: dfs_disk_scrub_corrupt_replicas > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.disk }} of {{ $labels.instance }} had {{ $value }} bad copies, which were replaced: check the disk"
      - alert: DfsScrubLate
        # Two intervals of --scrub-interval.
        expr: time() - dfs_disk_scrub_end_timestamp_seconds > 28 * 86400
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.disk }} of {{ $labels.instance }} was not verified for {{ $value | humanizeDuration }}"
      - alert: DfsMetadataNodeBehind
        expr: dfs_meta_member_reachable == 0 or dfs_meta_member_lag_entries > 10000
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.member }} does not follow the leader"
      - alert: DfsMetadataDiskFull
        expr: dfs_meta_disk_free_bytes / dfs_meta_disk_size_bytes < 0.2
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
      - alert: DfsMountWaits
        expr: dfs_mount_oldest_operation_seconds > 60
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "A program has waited for {{ $value | humanizeDuration }} on the mount at {{ $labels.instance }}"
      - alert: DfsMountFails
        expr: sum by (instance) (rate(dfs_mount_operation_errors_total{outcome="failed"}[5m])) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "Programs get errors from the mount at {{ $labels.instance }}"
      - alert: DfsMountLosesChanges
        expr: increase(dfs_mount_commit_failures_total[10m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Programs could not save files on the mount at {{ $labels.instance }}"

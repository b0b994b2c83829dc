apiVersion: v2
name: dfs
description: The dfs distributed file system and its CSI driver
type: application
version: 0.4.0
appVersion: "0.4.0"
# The StatefulSets number their pods from 1 (spec.ordinals), because the suffix of a metadata node's name is its Raft id.
kubeVersion: ">=1.27.0-0"
keywords: [storage, filesystem, csi]

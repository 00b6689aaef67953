apiVersion: v2
name: dfs
description: Replicated persistent volumes that pods can mount on any node and that survive machine failures
type: application
version: 0.7.0
appVersion: "0.7"
kubeVersion: ">= 1.29.0-0"

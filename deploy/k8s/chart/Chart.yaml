apiVersion: v2
name: dfs
description: Replicated persistent volumes that pods can mount on any node and that survive machine failures
type: application
version: 0.8.0
appVersion: "0.8"
kubeVersion: ">= 1.29.0-0"

apiVersion: v2
name: dfs
description: Volumes that outlive pods, follow them to any node and survive dead machines
type: application
version: 0.3.0
appVersion: "0.3"
kubeVersion: ">= 1.29.0-0"

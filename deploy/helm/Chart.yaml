apiVersion: v2
name: nokv
description: A NoKV cluster of three nodes, and the CSI driver that offers it as volumes
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.29.0-0"

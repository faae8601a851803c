apiVersion: v2
name: lockd
description: A lockd cell, and gateways that make a database refuse stale lock holders
type: application
version: 0.11.0
appVersion: "0.11.0"
# For the start ordinal of a StatefulSet.
kubeVersion: ">=1.27.0-0"

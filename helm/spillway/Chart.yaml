apiVersion: v2
name: spillway
description: A replicated, fair, strictly ordered multi-tenant message queue for delivering events to destinations that fail
type: application
version: 0.3.0
appVersion: "0.7.0"
kubeVersion: ">=1.27.0-0"
keywords: [queue, messaging, raft, grpc, webhooks]
annotations:
  artifacthub.io/license: Apache-2.0

apiVersion: v2
name: spillway
description: A replicated multi-tenant queue over gRPC, and a delivery hub built on it
type: application
version: 0.3.0
appVersion: "0.9.0"
kubeVersion: ">=1.27.0-0"
keywords: [queue, messaging, raft, grpc, webhooks]
annotations:
  artifacthub.io/license: Apache-2.0

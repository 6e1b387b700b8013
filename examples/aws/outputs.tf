output "address" {
  description = "Address of the nodes inside the VPC, once grpc_host points at the NLB."
  value       = "${var.grpc_host}:7070"
}

output "admin_token_secret" {
  description = "Kubernetes secret with the admin token, under the key `token`."
  value       = "${helm_release.spillway.name}-admin-token"
}

output "ca_secret" {
  description = "Kubernetes secret with the CA that clients must trust, under the key `ca.crt`."
  value       = "${helm_release.spillway.name}-clients-tls"
}

output "dispatcher_role_arn" {
  description = "The principal for customers' trust policies."
  value       = aws_iam_role.dispatcher.arn
}

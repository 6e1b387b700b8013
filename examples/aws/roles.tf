# The dispatchers' role, by IRSA. Nodes and web pods have another service account, and so no role. bucket.tf has the bucket's role.

data "aws_iam_openid_connect_provider" "cluster" {
  url = local.issuer
}

locals {
  issuer = data.aws_eks_cluster.this.identity[0].oidc[0].issuer
  claims = trimprefix(local.issuer, "https://")
}

resource "aws_iam_role" "dispatcher" {
  # Customers' trust policies name this role, and stop working if it is deleted and created again.
  name = "${var.cluster_name}-${var.namespace}-dispatcher"

  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRoleWithWebIdentity"
      Principal = { Federated = data.aws_iam_openid_connect_provider.cluster.arn }
      Condition = {
        StringEquals = {
          "${local.claims}:aud" = "sts.amazonaws.com"
          "${local.claims}:sub" = "system:serviceaccount:${var.namespace}:${local.name}-dispatcher"
        }
      }
    }]
  })
}

resource "aws_iam_role_policy" "dispatcher" {
  name = "assume-roles"
  role = aws_iam_role.dispatcher.id

  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Resource = var.assumable_roles }]
  })
}

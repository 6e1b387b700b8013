terraform {
  required_version = ">= 1.6"

  required_providers {
    aws        = { source = "hashicorp/aws", version = "~> 6.0" }
    helm       = { source = "hashicorp/helm", version = "~> 3.0" }
    kubernetes = { source = "hashicorp/kubernetes", version = "~> 3.0" }
  }
}

# The region and the credentials come from the environment, as for the AWS CLI.
provider "aws" {}

data "aws_eks_cluster" "this" {
  name = var.cluster_name
}

locals {
  host = data.aws_eks_cluster.this.endpoint
  ca   = base64decode(data.aws_eks_cluster.this.certificate_authority[0].data)

  # A command, because a token from a data source expires between a plan and its approval.
  login = ["eks", "get-token", "--cluster-name", var.cluster_name, "--output", "json"]
}

provider "kubernetes" {
  host                   = local.host
  cluster_ca_certificate = local.ca

  exec {
    api_version = "client.authentication.k8s.io/v1beta1"
    command     = "aws"
    args        = local.login
  }
}

provider "helm" {
  kubernetes = {
    host                   = local.host
    cluster_ca_certificate = local.ca

    exec = {
      api_version = "client.authentication.k8s.io/v1beta1"
      command     = "aws"
      args        = local.login
    }
  }
}

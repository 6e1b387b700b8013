# The bucket for backups and the archive, and the role that writes them. S3 encrypts new buckets, and blocks public access to them.

locals {
  # The chart's service accounts that get the role, without the release's name.
  bucket_users = ["archiver", "backup"]
}

resource "aws_s3_bucket" "this" {
  bucket = var.bucket
}

resource "aws_s3_bucket_versioning" "this" {
  bucket = aws_s3_bucket.this.id

  versioning_configuration {
    status = "Enabled"
  }
}

resource "aws_s3_bucket_lifecycle_configuration" "this" {
  bucket = aws_s3_bucket_versioning.this.bucket

  rule {
    id     = "backups"
    status = "Enabled"

    filter {
      prefix = "backups/"
    }
    expiration {
      days = var.backup_days
    }
  }

  # Old versions would keep erased users, and the parts of a backup that broke off would stay for ever.
  rule {
    id     = "leftovers"
    status = "Enabled"

    filter {}
    expiration {
      expired_object_delete_marker = true
    }
    noncurrent_version_expiration {
      noncurrent_days = 1
    }
    abort_incomplete_multipart_upload {
      days_after_initiation = 1
    }
  }
}

resource "aws_iam_role" "bucket" {
  name = "${var.cluster_name}-${var.namespace}-bucket"

  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRoleWithWebIdentity"
      Principal = { Federated = data.aws_iam_openid_connect_provider.cluster.arn }
      Condition = {
        StringEquals = {
          "${local.claims}:aud" = "sts.amazonaws.com"
          "${local.claims}:sub" = [for user in local.bucket_users : "system:serviceaccount:${var.namespace}:${local.name}-${user}"]
        }
      }
    }]
  })
}

resource "aws_iam_role_policy" "bucket" {
  name = "backups-and-archive"
  role = aws_iam_role.bucket.id

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      { Effect = "Allow", Action = "s3:ListBucket", Resource = aws_s3_bucket.this.arn },
      { Effect = "Allow", Action = ["s3:GetObject", "s3:PutObject", "s3:AbortMultipartUpload"], Resource = "${aws_s3_bucket.this.arn}/*" },
      { Effect = "Allow", Action = "s3:DeleteObject", Resource = "${aws_s3_bucket.this.arn}/archive/*" },
    ]
  })
}

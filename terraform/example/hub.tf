# The hub of a customer-data company: three tools, a warehouse, one route, and each customer's choice of tools.
# docs/operate/terraform.md says how to apply it.

terraform {
  required_version = ">= 1.11" # for write-only attributes
  required_providers {
    spillway = { source = "spillway.example/spillway/spillway" }
  }
}

provider "spillway" {} # reads SPILLWAY_ADDRESS, SPILLWAY_TOKEN and SPILLWAY_TLS_CA

variable "customers" {
  description = "Each customer's tools, and where its webhooks go. To switch a tool off, set disabled."
  type = map(object({
    tools           = map(object({ filter = optional(string), disabled = optional(bool) }))
    hooks_url       = optional(string)
    secrets_version = optional(number)
  }))
  default = {
    acme = { tools = { analytics = {}, hooks = {} }, hooks_url = "https://acme.example/events" }
    beta = { tools = { analytics = {}, crm = { filter = "headers.type == 'identify'" } } }
  }
}

variable "keys" {
  description = "Each customer's secret for each tool: { acme = { analytics = ..., hooks = \"whsec_...\" } }."
  type        = map(map(string))
  ephemeral   = true # keeps them out of saved plans, too
}

variable "urls" {
  type = object({ analytics = string, crm = string, crm_token = string })
  default = {
    analytics = "https://analytics.example/batch"
    crm       = "https://crm.example/v2"
    crm_token = "https://crm.example/token"
  }
}

variable "allow_private_addresses" {
  description = "Set this to try the hub with receivers on your own machine."
  default     = false
}

# Tools. With create_before_destroy, Terraform takes a tool out of the route before it destroys it.

resource "spillway_destination" "analytics" {
  name      = "analytics"
  ttl       = "3d"
  retention = { bytes_max = "10GiB" }
  http = {
    url                     = var.urls.analytics
    concurrency_max         = "auto"
    allow_private_addresses = var.allow_private_addresses
    batch                   = { messages_max = 200, wait = "50ms", wrapper = "{\"batch\": $${events}}", failed = "body.errors" }
  }
  lifecycle { create_before_destroy = true }
}

resource "spillway_destination" "crm" {
  name         = "crm"
  nack_policy  = "block_until"
  age_max      = "1d"
  tenant_limit = { messages_per_second = 100 }
  http = {
    url                     = var.urls.crm
    method                  = "PUT"
    allow_private_addresses = var.allow_private_addresses
    mapping = {
      path = "'/contacts/' + escape(event.userId)"
      body = "{'id': event.userId, ?'email': event.?traits.?email}"
    }
  }
  lifecycle { create_before_destroy = true }
}

resource "spillway_destination" "hooks" {
  name                 = "hooks"
  tenant_endpoints_max = 5
  http = {
    url_per_tenant          = true
    allow_private_addresses = var.allow_private_addresses
  }
  lifecycle { create_before_destroy = true }
}

resource "spillway_destination" "warehouse" { # your own consumer reads this one
  name = "warehouse"
  lifecycle { create_before_destroy = true }
}

resource "spillway_route" "track" {
  source = "track"
  targets = [
    { destination = spillway_destination.analytics.name, by_subscription = true },
    { destination = spillway_destination.crm.name, by_subscription = true },
    { destination = spillway_destination.hooks.name, by_subscription = true },
    { destination = spillway_destination.warehouse.name, by_subscription = false },
  ]
}

# Customers. A tool's key is stored before its subscription (depends_on), and removed after it (create_before_destroy).
# What a customer chooses in the portal stays, unless this file sets the same attribute.

resource "spillway_tenant" "analytics" {
  for_each        = { for name, one in var.customers : name => one if contains(keys(one.tools), "analytics") }
  destination     = spillway_destination.analytics.name
  name            = each.key
  http            = { headers = { X-Api-Key = var.keys[each.key].analytics } }
  secrets_version = each.value.secrets_version
  lifecycle { create_before_destroy = true }
}

resource "spillway_tenant" "crm" {
  for_each    = { for name, one in var.customers : name => one if contains(keys(one.tools), "crm") }
  destination = spillway_destination.crm.name
  name        = each.key
  http = {
    oauth2 = { token_url = var.urls.crm_token, client_id = each.key, client_secret = var.keys[each.key].crm }
  }
  secrets_version = each.value.secrets_version
  lifecycle { create_before_destroy = true }
}

resource "spillway_tenant" "hooks" {
  for_each        = { for name, one in var.customers : name => one if contains(keys(one.tools), "hooks") }
  destination     = spillway_destination.hooks.name
  name            = each.key
  http            = { url = each.value.hooks_url, signing_secrets = [var.keys[each.key].hooks] }
  secrets_version = each.value.secrets_version
  lifecycle { create_before_destroy = true }
}

resource "spillway_tenant" "subscriptions" {
  for_each      = var.customers
  destination   = spillway_route.track.source
  name          = each.key
  subscriptions = each.value.tools
  depends_on    = [spillway_tenant.analytics, spillway_tenant.crm, spillway_tenant.hooks]
}

# Tracking plans. Each file such as plans/acme.json is the plan of one customer.

resource "spillway_tracking_plan" "customers" {
  for_each = fileset("${path.module}/plans", "*.json")
  tenant   = trimsuffix(each.key, ".json")
  document = file("${path.module}/plans/${each.key}")
}

# Tokens. Their secrets are in the state.

resource "spillway_token" "producer" {
  name   = "tracking API"
  scopes = [{ action = "produce", destinations = spillway_route.track.source, tenants = "*" }]
  lifecycle { create_before_destroy = true }
}

resource "spillway_token" "dispatcher" {
  name   = "dispatcher"
  scopes = [{ action = "lease", destinations = "*" }, { action = "admin", destinations = "*", tenants = "*" }]
  lifecycle { create_before_destroy = true }
}

output "tokens" {
  value     = { producer = spillway_token.producer.secret, dispatcher = spillway_token.dispatcher.secret }
  sensitive = true
}

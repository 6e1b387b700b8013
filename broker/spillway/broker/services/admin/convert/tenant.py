"""Converts the settings of tenants between the protocol's messages and what is stored."""
from __future__ import annotations

from spillway.broker.core.filters import FilterError, compile_filter
from spillway.broker.core.policy import TenantPolicy
from spillway.broker.core.rows import decode_settings
from spillway.broker.core.tenant_settings import UNSET, TenantSettings
from spillway.broker.errors import RequestError
from spillway.broker.services.admin.convert.destination import parse_tenant_policy, tenant_policy_proto
from spillway.broker.services.admin.convert.endpoints import check_endpoint
from spillway.broker.services.admin.convert.http_target import checked
from spillway.broker.services.rpc.fields import check_name
from spillway.v1 import admin_service_pb2 as pb

TENANT_BYTES_MAX = 32 << 10
FILTER_MICROSECONDS_MAX = 1000  # by `Filter.cost`; it runs while the node grants leases
_NO_POLICY = TenantPolicy()


def parse_tenant(field: str, tenant: pb.Tenant) -> TenantSettings:
    """Returns a tenant's settings as they are stored. Raises RequestError naming the field."""
    check_name(f"{field}.name", tenant.name, empty=True)
    if tenant.ByteSize() > TENANT_BYTES_MAX:
        raise RequestError(field, f"has {tenant.ByteSize()} bytes; at most {TENANT_BYTES_MAX}")
    check_endpoint(f"{field}.http", checked(f"{field}.http", tenant.http), needs_url=False)
    if tenant.filter:
        _check_filter(f"{field}.filter", tenant.filter)
    policy = parse_tenant_policy(f"{field}.policy", tenant.policy) if tenant.HasField("policy") else _NO_POLICY
    return TenantSettings(UNSET.version, tenant.http.SerializeToString(deterministic=True), bool(tenant.http.url), tenant.disabled,
                          tenant.filter, tenant.policy.weight, policy.limit, policy.retention)


def tenant_proto(name: str, row: bytes) -> pb.Tenant:
    """Returns stored settings as the protocol's message."""
    settings = decode_settings(row)
    tenant = pb.Tenant(name=name, disabled=settings.disabled, filter=settings.filter)
    if settings.endpoint:
        tenant.http.ParseFromString(settings.endpoint)
    if settings.weight or settings.limit is not None or settings.retention is not None:
        tenant.policy.CopyFrom(tenant_policy_proto(TenantPolicy(settings.weight, settings.limit, settings.retention)))
    return tenant


def _check_filter(field: str, text: str) -> None:
    try:
        compiled = compile_filter(text)
    except FilterError as error:
        raise RequestError(field, str(error)) from None
    if compiled.never:
        raise RequestError(field, compiled.never)
    if compiled.cost > FILTER_MICROSECONDS_MAX:
        raise RequestError(field, f"may take {compiled.cost} µs for a message; at most {FILTER_MICROSECONDS_MAX}: name the headers that it "
                                  "reads, and use simpler regular expressions")

"""Makes health checks as kubelet does, from its own network namespace. Reads lines `host:port
service seconds`, and answers each with a line. For HTTP, the line is `scheme://host:port path
seconds`."""

from __future__ import annotations

import http.client
import ssl
import sys

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc


def check(address: str, service: str, seconds: float) -> str:
    """Returns SERVING, another status, or the code of an error."""
    with grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        try:
            answer = health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(service=service), timeout=seconds
            )
        except grpc.RpcError as error:
            return str(error.code().name)
        return str(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))


def get(address: str, path: str, seconds: float) -> str:
    """Returns SERVING, NOT_SERVING, or UNAVAILABLE if nothing answers."""
    scheme, _, address = address.partition("://")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Kubelet checks no certificates.
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = (
        http.client.HTTPSConnection(address, timeout=seconds, context=context)
        if scheme == "HTTPS"
        else http.client.HTTPConnection(address, timeout=seconds)
    )
    try:
        connection.request("GET", path)
        return "SERVING" if 200 <= connection.getresponse().status < 400 else "NOT_SERVING"
    except OSError, http.client.HTTPException:
        return "UNAVAILABLE"
    finally:
        connection.close()


if __name__ == "__main__":
    for line in sys.stdin:
        address, service, seconds = line.split()
        print(
            (get if service.startswith("/") else check)(address, service, float(seconds)),
            flush=True,
        )

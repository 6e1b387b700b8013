"""A CA that an operator has made with OpenSSL's defaults works with every version of Python."""

import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest
import trustme
from spillway.client.endpoints import Certificates
from spillway.system.telemetry import otlp
from spillway.warehouse.writers import iceberg
from spillway.warehouse.writers.interface import Connection, WarehouseError

from tests.unit.dispatcher.sending import local, post
from tests.unit.system.telemetry.test_otlp import WHO


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """The CA has no key usage, for which the default contexts of Python 3.13 refuse it."""
    folder = tmp_path_factory.mktemp("certificates")
    (folder / "empty.cnf").touch()
    new = "openssl req -x509 -config empty.cnf -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for options in (
        "-subj /CN=CA -keyout ca.key -out ca.pem -addext basicConstraints=CA:TRUE",
        "-subj /CN=server -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key "
        "-addext subjectAltName=IP:127.0.0.1",
    ):
        subprocess.run(f"{new} {options}".split(), cwd=folder, check=True, capture_output=True)
    trustme.CA().cert_pem.write_to_path(folder / "other.pem")
    return folder


@pytest.fixture(params=["ca.pem", "server.pem", "other.pem"])
def server(request, certificates):
    """Notes whether a request has arrived from a client that trusts the file `ca`."""
    scene = SimpleNamespace(
        ca=certificates / request.param, is_trusted=request.param != "other.pem", is_reached=False
    )

    class Refusing(BaseHTTPRequestHandler):
        def do_GET(self):
            scene.is_reached = True
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            body = json.dumps({"error": {"message": "no", "type": "Refused", "code": 403}}).encode()
            self.send_response(403)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            scene.is_reached = True
            self.send_response(204)
            self.end_headers()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "server.pem", certificates / "server.key")
    with HTTPServer(("127.0.0.1", 0), Refusing) as listening:
        listening.socket = context.wrap_socket(listening.socket, server_side=True)
        scene.port = listening.server_port
        threading.Thread(target=listening.serve_forever, args=(0.01,)).start()
        yield scene
        listening.shutdown()


async def test_a_receiver(server):
    tls = Certificates(ca=server.ca.read_text())
    await post(local(f"https://127.0.0.1:{server.port}/", tls=tls, timeout=60))
    assert server.is_reached == server.is_trusted


def test_a_collector_of_spans(server, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", str(server.ca))
    sender = otlp.SpanSender(f"https://127.0.0.1:{server.port}", WHO)
    sender.take(b"")
    sender.stop()
    assert server.is_reached == server.is_trusted


@pytest.mark.parametrize(
    "values",
    [{}, {"signing_name": "s3tables", "access_key_id": "dummy", "secret_access_key": "dummy"}],
    ids=["plain", "signed"],
)
def test_an_iceberg_catalog(server, values, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    ca = server.ca.read_text()
    connection = Connection("iceberg", "https", "127.0.0.1", server.port, "", "a", values, True, ca)
    with pytest.raises(WarehouseError):
        iceberg.connect(connection)
    assert server.is_reached == server.is_trusted

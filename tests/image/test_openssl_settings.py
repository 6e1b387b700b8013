"""Checks the settings that the Dockerfile adds to those of the base image's OpenSSL."""

import os
import subprocess
import sys

import pytest

from tests.checkout import ROOT

SETTINGS = "/etc/ssl/openssl.cnf"
DEBIAN = "openssl_conf = openssl_init\nconfig_diagnostics = 1\n[openssl_init]\n[ca]\nname = value"
PRINT_HELLO_BYTES = """
from spillway.dispatcher.http1.dial import tls_context
from spillway.dispatcher.http1.tls import Tls
tls = Tls(tls_context(), "hooks.example.com")
tls.shake(b"")
print(len(tls.replies()))
"""
PACKET_BYTES = 1200  # what fits into a packet on any path


def run_step(file):
    (step,) = (line for line in (ROOT / "Dockerfile").read_text().splitlines() if SETTINGS in line)
    subprocess.run(["sh", "-c", step.removeprefix("RUN ").replace(SETTINGS, str(file))], check=True)


def test_a_client_hello_fits_into_one_packet(tmp_path):
    file = tmp_path / "openssl.cnf"
    file.write_text(DEBIAN)
    run_step(file)
    printed = subprocess.check_output(
        [sys.executable, "-c", PRINT_HELLO_BYTES], env=os.environ | {"OPENSSL_CONF": str(file)}
    )
    assert 0 < int(printed) < PACKET_BYTES


@pytest.mark.parametrize("policy", ["ssl_conf = own\n", ".include = policies.cnf\n", None])
def test_another_base_image_keeps_its_own_policy(tmp_path, policy):
    file = tmp_path / "openssl.cnf"
    if policy:
        file.write_text(policy)
    run_step(file)
    assert (file.read_text() if file.exists() else None) == policy

"""Runs moto as AWS on loopback. It checks every signature, and the trust policies of roles.

with aws_server(directory) as aws:
    aws.client("sqs").create_queue(QueueName="events")
    subprocess.Popen([*SPILLWAY, "dispatch", "--aws-access", "all"], env=aws.environment)
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from botocore.config import Config
from botocore.session import Session

REGION = "eu-west-1"
ACCOUNT = "123456789012"  # moto's
PRINCIPAL = f"arn:aws:iam::{ACCOUNT}:user/dispatcher"
ANYTHING = json.dumps(
    {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
)
_UNCHECKED_CALLS = 3  # those that make the user
_SERVER = """
import sys
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
server.start()
print(server.get_host_and_port()[1], flush=True)
sys.stdin.read()
"""


def isolated(directory: Path) -> dict[str, str]:
    """Returns this process's environment variables, changed so that botocore finds no credentials
    and asks no metadata service."""
    empty = directory / "aws-empty"
    empty.touch()
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and not name.lower().endswith("_proxy")
    } | {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": str(empty),
        "AWS_SHARED_CREDENTIALS_FILE": str(empty),
        "BOTO_CONFIG": str(empty),
        "AWS_DEFAULT_REGION": REGION,
    }


class AwsServer:
    """Has one IAM user, which may do anything."""

    def __init__(self, url: str, directory: Path, stack: ExitStack) -> None:
        self.url = url
        self._stack = stack
        self._session = Session()
        for name in ("config_file", "credentials_file"):
            self._session.set_config_variable(name, os.devnull)
        self._keys = "unchecked", "unchecked"
        iam = self.client("iam")
        iam.create_user(UserName="dispatcher")
        iam.put_user_policy(UserName="dispatcher", PolicyName="anything", PolicyDocument=ANYTHING)
        key = iam.create_access_key(UserName="dispatcher")["AccessKey"]
        self._keys = key["AccessKeyId"], key["SecretAccessKey"]
        self._iam = self.client("iam")
        self.environment = isolated(directory) | {
            "AWS_ACCESS_KEY_ID": self._keys[0],
            "AWS_SECRET_ACCESS_KEY": self._keys[1],
            "AWS_ENDPOINT_URL_STS": url,
        }
        """All environment variables of a dispatcher that is this user."""

    def client(self, service: str):
        """Returns a new botocore client of the user, which is closed with the server."""
        return self._stack.enter_context(
            closing(
                self._session.create_client(
                    service,
                    REGION,
                    endpoint_url=self.url,
                    aws_access_key_id=self._keys[0],
                    aws_secret_access_key=self._keys[1],
                    config=Config(proxies={}),
                )
            )
        )

    def create_role(self, name: str, trust_policy: str) -> None:
        """Makes a role that may do anything. moto lets anybody assume a role that does not exist,
        but refuses its requests."""
        self._iam.create_role(RoleName=name, AssumeRolePolicyDocument=trust_policy)
        self._iam.put_role_policy(RoleName=name, PolicyName="anything", PolicyDocument=ANYTHING)


def role_arn(name: str) -> str:
    return f"arn:aws:iam::{ACCOUNT}:role/{name}"


@contextmanager
def aws_server(directory: Path, checks: bool = True) -> Iterator[AwsServer]:
    """Starts a server, which logs to a file in `directory`. Each takes seconds of CPU time, so
    share it. Without `checks`, it takes any keys."""
    environment = isolated(directory)
    if checks:
        environment["INITIAL_NO_AUTH_ACTION_COUNT"] = str(_UNCHECKED_CALLS)
    with ExitStack() as stack:
        log = stack.enter_context((directory / "moto.log").open("wb"))
        process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-c", _SERVER],
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        )
        stack.callback(process.kill)
        yield AwsServer(f"http://127.0.0.1:{int(process.stdout.readline())}", directory, stack)

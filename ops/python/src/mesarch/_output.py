"""Reads the output of a task from its agent. The masters remember only the last 1,000 tasks, but a sandbox lasts much longer."""

import base64
import hashlib
import hmac
import http.client
import logging
import socket
import ssl
from contextlib import closing
from urllib.parse import urlencode

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from ._config import Config
from ._errors import MesarchError

log = logging.getLogger("mesarch")

AGENT_NAME = "agent.mesarch.invalid"
SILENCE_MAX_SECONDS = 30
# An agent rotates a file at 100 MB by default.
FILE_BYTES_MAX = 2**30


def read_output(config: Config, address: str, path: str) -> bytes:
    """Returns the file at `path`, after its rotated predecessor."""
    try:
        older = _download(config, address, f"{path}.1")
        newer = _download(config, address, path)
    except (OSError, http.client.HTTPException) as error:
        raise MesarchError(f"cannot read the output from the agent {address}: {error}") from error

    if newer is None:
        raise MesarchError(f"the agent {address} has no file {path}; the task has not started, or its sandbox was deleted")
    if older is not None:
        log.warning("the agent %s has rotated %s, so the beginning of this output may be missing", address, path)
    return (older or b"") + newer


def _download(config: Config, address: str, path: str) -> bytes | None:
    with closing(http.client.HTTPConnection(address)) as connection:
        connection.sock = socket.create_connection((connection.host, connection.port), SILENCE_MAX_SECONDS)
        headers = {}
        if config.tls:
            connection.sock = config.tls.wrap_socket(connection.sock, server_hostname=AGENT_NAME)
            if config.authorization:
                headers["Authorization"] = _authorization_for(connection.sock, config.authorization)

        connection.request("GET", f"/files/download?{urlencode({'path': path})}", headers=headers)
        response = connection.getresponse()
        if response.status == 404:
            return None
        if response.length is None or response.length > FILE_BYTES_MAX:
            raise MesarchError(f"the agent {address} announces {response.length} bytes for {path}, but the limit is {FILE_BYTES_MAX}")
        content = response.read()

    if response.status != 200:
        raise MesarchError(f"the agent {address} refuses to send the output: {response.status} {content.decode(errors='replace').strip()}")
    return content


def _authorization_for(agent: ssl.SSLSocket, authorization: str) -> str:
    """Replaces a token by a proof that only this agent accepts, as `credential.rs` does. A task there could steal the token."""
    if not authorization.startswith("Bearer "):
        return authorization
    token = authorization.removeprefix("Bearer ")

    certificate = x509.load_der_x509_certificate(agent.getpeercert(binary_form=True) or b"")
    fingerprint = hashlib.sha256(certificate.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)).digest()
    key = Ed25519PrivateKey.from_private_bytes(hmac.digest(token.encode(), b"agent proof", "sha256"))
    signature = base64.urlsafe_b64encode(key.sign(fingerprint)).decode().rstrip("=")
    _, user, _ = token.split(".", 2)
    return f"Mesarch-Proof {user}.{signature}"

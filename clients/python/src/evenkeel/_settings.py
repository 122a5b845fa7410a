"""Where the gateways are, and the credentials for them. Files are read again when they change."""

import ipaddress
import logging
import math
import os
import re
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc

File = str | os.PathLike[str]
# The contents of the CA's, the key's and the certificate's file.
Pem = tuple[bytes | None, ...]

_log = logging.getLogger("evenkeel")
_DEFAULT_PORT = 26500
_ADDRESS = re.compile(r"(?:(https?)://)?(\[[^\]/]+\]|[\w.-]+)(?::([0-9]{1,5}))?/?")
_RELOAD_SECONDS = 1
# Gateways may learn of a new token this much later than the client.
_PROPAGATION_SECONDS = 5
_CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_receive_message_length", 64 << 20),
    # A retry that grpcio makes by itself would hide whether an attempt was sent.
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # A connection that is silent for a minute is closed, even if no other one works.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 60_000),
    ("grpc.http2.ping_timeout_ms", 60_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.use_local_subchannel_pool", 1),
]


@dataclass(frozen=True)
class Tls:
    """PEM files. Without `ca_file` the system's authorities are trusted. `cert_file` names the caller."""

    ca_file: str | os.PathLike[str] | None = None
    cert_file: str | os.PathLike[str] | None = None
    key_file: str | os.PathLike[str] | None = None
    # The name to expect in the gateways' certificates, if it is not their host.
    server_name: str | None = None


class Settings:
    """What is not given comes from the variables that the CLI reads."""

    def __init__(
        self, gateways: str | Sequence[str] | None, tls: Tls | None, token: str | None, token_file: File | None
    ) -> None:
        if gateways is None:
            gateways = _variable("GATEWAY") or "127.0.0.1"
        addresses = gateways.split(",") if isinstance(gateways, str) else gateways
        if not addresses:
            raise ValueError("name at least one gateway, as HOST:PORT")
        if token is not None and token_file:
            raise ValueError("give token or token_file, not both")
        inherited = Tls(*map(_variable, ("CA", "CERT", "CERT_KEY", "CLI_TLS_SERVER_NAME")))
        self._tls = tls or (inherited if inherited != Tls() else None)
        self.addresses = [_host_and_port(address, self._tls) for address in addresses]
        self._token = token
        self._token_file = (token_file or _variable("TOKEN_FILE")) if token is None else None
        self._directory = Path.cwd() if self._tls or self._token_file else Path()
        self.pem: Pem = ()
        self._read()
        self._changed_at = -math.inf
        self.options = list(_CHANNEL_OPTIONS)
        if self._tls and self._tls.server_name:
            self.options.append(("grpc.ssl_target_name_override", self._tls.server_name))
        if self.metadata and not self._tls:
            # grpcio would send even a loopback connection through `http_proxy`.
            self.options.append(("grpc.enable_http_proxy", 0))

    def credentials(self) -> grpc.ChannelCredentials | None:
        return grpc.ssl_channel_credentials(*self.pem) if self._tls else None

    @property
    def identity(self) -> object:
        """Changes with the credentials."""
        return self.metadata, self.pem

    def reload(self, after_seconds: float = _RELOAD_SECONDS) -> None:
        """Keeps what it has while a file is missing or half written."""
        if time.monotonic() >= self._read_at + after_seconds:
            before = self.identity
            try:
                self._read()
            except (OSError, ValueError) as error:
                _log.warning("the changed credentials cannot be used yet: %s", error)
            if self.identity != before:
                self._changed_at = time.monotonic()

    def is_rotating(self, refused: object) -> bool:
        """Whether another attempt may be accepted, after one with the identity `refused` was not."""
        self.reload(0)
        return self.identity != refused or time.monotonic() < self._changed_at + _PROPAGATION_SECONDS

    def _read(self) -> None:
        self._read_at = time.monotonic()
        file = self._token_file
        token = (self._directory / file).read_text("utf-8", "replace") if file else self._token
        self.metadata = _authorization(token, self._token_file, [] if self._tls else self.addresses)
        if not (tls := self._tls):
            return
        if (tls.cert_file is None) != (tls.key_file is None):
            raise ValueError("cert_file and key_file go together; give both or neither")
        ca, key, cert = (
            self._directory / file if file else None for file in (tls.ca_file, tls.key_file, tls.cert_file)
        )
        pem = tuple(file.read_bytes().replace(b"\xef\xbb\xbf", b"") if file else None for file in (ca, key, cert))
        if pem != self.pem:
            _check_tls_files(ca, pem[0], cert, key)
        self.pem = pem


def _check_tls_files(ca: Path | None, authorities: bytes | None, cert: Path | None, key: Path | None) -> None:
    """grpcio would take anything, and later fail to connect without naming the file."""
    check = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        if authorities is not None:
            check.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError) as error:
        raise ValueError(f"{ca} holds no certificate, or a damaged one; name the CA's whole PEM file") from error
    try:
        if cert:
            check.load_cert_chain(cert, key, password="")
    except ssl.SSLError as error:
        raise ValueError(f"{key} is no key of a certificate in {cert}; name two PEM files without a password") from error


def _variable(name: str) -> str | None:
    return os.environ.get(f"EVENKEEL_{name}") or None


def _host_and_port(address: str, tls: Tls | None) -> str:
    parts = _ADDRESS.fullmatch(address.strip())
    if not parts or not 0 < (port := int(parts[3] or _DEFAULT_PORT)) < 65536:
        raise ValueError(f"gateway {address!r}: write HOST:PORT, with an IPv6 address in brackets")
    if parts[1] not in (None, "https" if tls else "http"):
        raise ValueError(f"gateway {address!r}: write https:// only with tls or EVENKEEL_CA, and http:// only without")
    return f"{parts[2]}:{port}"


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _authorization(token: str | None, file: File | None, unencrypted: Sequence[str]) -> tuple[tuple[str, str], ...]:
    if token is None:
        return ()
    token = token.removeprefix("\ufeff").strip()
    if not (token and token.isascii() and token.isprintable()):
        where = f" in {file}" if file else ""
        raise ValueError(f"the token{where} must be one line of ASCII, as `evenkeel token` prints it")
    for address in unencrypted:
        if not _is_loopback(address):
            raise ValueError(f"the token would travel to {address!r} unencrypted; pass tls=Tls(ca_file=...)")
    return (("authorization", f"Bearer {token}"),)

"""The connections to the gateways, and the loop that repeats a call until a response or its deadline."""

import ipaddress
import os
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar, cast

import grpc
from google.protobuf.message import Message

from evenkeel import errors
from evenkeel._status import Status

Response = TypeVar("Response", bound=Message)
Item_co = TypeVar("Item_co", covariant=True)

_DEFAULT_PORT = 26500
# A large request gets the time that it takes at this rate.
_BYTES_PER_SECOND_MIN = 512 << 10
_CHANNEL_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_receive_message_length", 64 << 20),
    # A retry that grpcio makes by itself would hide whether an attempt was sent.
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Ends the streams of a gateway that hangs.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.use_local_subchannel_pool", 1),
]


def now() -> float:
    """Monotonic seconds. On Linux they include the time that the machine was suspended, as a lease needs."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()


def backoff(failures: int) -> float:
    """How long to wait after so many failures in a row."""
    return random.uniform(0.5, 1) * min(0.02 * 2.0 ** min(failures, 6), 1)


@dataclass(frozen=True)
class Tls:
    """PEM files. Without `ca_file` the system's authorities are trusted. `cert_file` names the caller."""

    ca_file: str | os.PathLike[str] | None = None
    cert_file: str | os.PathLike[str] | None = None
    key_file: str | os.PathLike[str] | None = None
    # The name to expect in the gateways' certificates, if it is not their host.
    server_name: str | None = None


class Stream(Protocol[Item_co]):
    def __iter__(self) -> Iterator[Item_co]: ...
    def __next__(self) -> Item_co: ...
    def cancel(self) -> bool: ...


class Gateways:
    def __init__(
        self, addresses: Sequence[str], tls: Tls | None, token: str | None, timeout: float, attempt_timeout: float
    ) -> None:
        if not addresses:
            raise ValueError("name at least one gateway, as HOST:PORT")
        if timeout <= 0 or attempt_timeout <= 0:
            raise ValueError("timeout and attempt_timeout must be above 0 seconds")
        self._addresses = [_with_port(address.strip()) for address in addresses]
        self._metadata = _authorization(token, self._addresses if tls is None else [])
        self._credentials = _credentials(tls) if tls else None
        self._options = list(_CHANNEL_OPTIONS)
        if tls and tls.server_name:
            self._options.append(("grpc.ssl_target_name_override", tls.server_name))
        self.timeout, self._attempt_timeout = timeout, attempt_timeout
        # The gateway that responded last.
        self._preferred = random.randrange(len(self._addresses))
        # By process id and address, since a connection must not be used on both sides of a fork.
        self._channels: dict[tuple[int, str], grpc.Channel] = {}
        self._closed = False

    def close(self) -> None:
        self._closed = True
        for (pid, _), channel in list(self._channels.items()):
            if pid == os.getpid():
                channel.close()

    def call(self, method: str, request: Message, response: type[Response], *, writes: bool = False) -> Response:
        return self.timed_call(method, request, response, self.timeout, self._attempt_timeout, writes=writes)[0]

    def timed_call(
        self,
        method: str,
        request: Message,
        response: type[Response],
        timeout: float,
        attempt_timeout: float,
        *,
        writes: bool = False,
    ) -> tuple[Response, float]:
        """Returns the response, and when the attempt that got it was sent."""
        encoded, deadline = request.SerializeToString(), now() + timeout
        first_wait = max(attempt_timeout, min(len(encoded) / _BYTES_PER_SECOND_MIN, timeout / 2))
        gateway, failures, silence, in_doubt = self._preferred, 0, 0.0, False
        while True:
            sent = now()
            # Under load responses are late, and a retry adds to the load. So attempts get longer.
            wait = max(min(max(first_wait, silence), deadline - sent), 0.001)
            try:
                send: grpc.UnaryUnaryMultiCallable[bytes, Response] = self._channel(gateway).unary_unary(
                    f"/evenkeel.v1.{method}", response_deserializer=response.FromString
                )
                answer = send(encoded, timeout=wait, metadata=self._metadata)
            except grpc.RpcError as error:
                status = Status.of(error)
            else:
                self._preferred = gateway
                return answer, sent
            if status.code == grpc.StatusCode.DEADLINE_EXCEEDED:
                silence += now() - sent
            in_doubt = in_doubt or (writes and not status.did_nothing)
            # A leader that has the request id gives the outcome of an earlier attempt. Other refusals leave it open.
            if not status.may_pass and (status.is_verdict or not in_doubt):
                raise status.refusal()
            failures += 1
            address, gateway = self._addresses[gateway], self.failed(gateway)
            untried = failures < len(self._addresses) and not status.is_overload
            pause = 0 if untried else max(backoff(failures), status.retry_after or 0)
            if now() + pause >= deadline:
                raise _given_up(status, in_doubt, f"{method} failed for {timeout:g} s, last at {address}")
            time.sleep(pause)

    def stream(self, method: str, request: Message, response: type[Response]) -> tuple[Stream[Response], int]:
        """Opens a stream. Returns it, and the gateway to report to `failed` if it breaks."""
        gateway = self._preferred
        start: grpc.UnaryStreamMultiCallable[bytes, Response] = self._channel(gateway).unary_stream(
            f"/evenkeel.v1.{method}", response_deserializer=response.FromString
        )
        return cast("Stream[Response]", start(request.SerializeToString(), metadata=self._metadata)), gateway

    def failed(self, gateway: int) -> int:
        """Stops preferring a gateway. Returns the next one."""
        following = (gateway + 1) % len(self._addresses)
        if self._preferred == gateway:
            self._preferred = following
        return following

    def _channel(self, gateway: int) -> grpc.Channel:
        if self._closed:
            raise errors.EvenkeelError("the client is closed")
        address = self._addresses[gateway]
        key = (os.getpid(), address)
        if channel := self._channels.get(key):
            return channel
        if self._credentials:
            return self._channels.setdefault(key, grpc.secure_channel(address, self._credentials, self._options))
        return self._channels.setdefault(key, grpc.insecure_channel(address, self._options))


def _given_up(last: Status, in_doubt: bool, what: str) -> errors.EvenkeelError:
    if in_doubt:
        return errors.OutcomeUnknown(f"{what}: {last.message}; it may have been applied, so read the record")
    return last.refusal() if last.is_overload else errors.Unavailable(f"{what}: {last.message}")


def _with_port(address: str) -> str:
    if not address or "/" in address or (address.count(":") > 1 and not address.startswith("[")):
        raise ValueError(f"gateway {address!r}: write HOST:PORT, with an IPv6 address in brackets")
    return f"{address}:{_DEFAULT_PORT}" if ":" not in address or address.endswith("]") else address


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _authorization(token: str | None, unencrypted: Sequence[str]) -> tuple[tuple[str, str], ...]:
    if token is None:
        return ()
    token = token.removeprefix("\ufeff").strip()
    if not (token and token.isascii() and token.isprintable()):
        raise ValueError("the token must be one line of ASCII, as `evenkeel token` prints it")
    for address in unencrypted:
        if not _is_loopback(address):
            raise ValueError(f"the token would travel to {address!r} unencrypted; pass tls=Tls(ca_file=...)")
    return (("authorization", f"Bearer {token}"),)


def _credentials(tls: Tls) -> grpc.ChannelCredentials:
    if (tls.cert_file is None) != (tls.key_file is None):
        raise ValueError("cert_file and key_file go together; give both or neither")
    ca, key, cert = (
        Path(file).read_bytes().removeprefix(b"\xef\xbb\xbf") if file else None
        for file in (tls.ca_file, tls.key_file, tls.cert_file)
    )
    return grpc.ssl_channel_credentials(ca, key, cert)

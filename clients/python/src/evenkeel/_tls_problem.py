"""Explains why a client and a gateway cannot agree on TLS."""

import socket

ONLY_TLS = "this port accepts only TLS; name the cluster's ca.crt, as in EVENKEEL_CA"
PERHAPS_ONLY_TLS = f"it closed the connection, perhaps because {ONLY_TLS}"

# grpcio passes on only the text of such an error. The first that matches counts.
_BY_TEXT = {
    ("has expired", "not yet valid"): (
        "the gateway's certificate has expired or is not valid yet; renew it, or check the clocks"
    ),
    ("Hostname Verification", "is not in peer certificate"): (
        "the gateway's certificate is not valid for the host name; "
        "use one of its names, or set EVENKEEL_CLI_TLS_SERVER_NAME"
    ),
    ("CERTIFICATE_VERIFY_FAILED",): (
        "the gateway's certificate is not from a trusted CA; name the cluster's ca.crt, as in EVENKEEL_CA"
    ),
    ("WRONG_VERSION_NUMBER",): "this port does not speak TLS; name no CA, or enable TLS there",
}
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_TLS_ALERT = b"\x15\x03"


def explain(message: str) -> str | None:
    """The cause and its remedy, unless the connection has failed for another reason."""
    return next((problem for texts, problem in _BY_TEXT.items() if any(text in message for text in texts)), None)


def accepts_only_tls(address: str, timeout: float) -> bool:
    """Blocks. grpcio drops a gateway's TLS alert and reports only a closed socket, so this connects once more."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout) as connection:
            connection.sendall(_HTTP2_PREFACE)
            return connection.recv(len(_TLS_ALERT)) == _TLS_ALERT
    except OSError:
        return False

"""Addresses, files and variables, which mean the same to every client."""

from adapter import Failure
from balancer import tunnel
from processes import reserve_port
from stage import heavy_scenario

WORKS = None

# Whether the gateway has TLS, its address, and what the error says.
ADDRESSES = [
    (False, "localhost:{port}", WORKS),
    (False, " 127.0.0.1:{port} ", WORKS),
    (False, "http://127.0.0.1:{port}", WORKS),
    (False, "http://localhost:{port}/", WORKS),
    (True, "localhost:{port}", WORKS),
    (True, "https://localhost:{port}/", WORKS),
    (False, "https://localhost:{port}", "CA"),
    (False, "grpc://localhost:{port}", "grpc://localhost"),
    (False, "http://localhost:{port}/path", "/path"),
    (False, "localhost:0", "localhost:0"),
    (False, "localhost:70000", "localhost:70000"),
    (False, "localhost:port", "localhost:port"),
]

# What has happened to the CA's or the token's file, and whether it still works. If not, the error names it.
FILES = {
    "from-windows": (lambda text: "\ufeff" + text.replace("\n", "\r\n"), True),
    "without-line-end": (str.strip, True),
    "with-blank-lines": (lambda text: f"\n{text}\n\n", True),
    "empty": (lambda _: "", False),
    "other-text": (lambda _: "two\nlines\n", False),
    "missing": (None, False),
}

# A variable that names a proxy, one that exempts the gateway, and the clients that then use the proxy.
PROXIES = [
    ("HTTPS_PROXY", None, {"go"}),
    ("https_proxy", None, {"go", "python"}),
    ("http_proxy", None, {"python"}),
    ("grpc_proxy", None, {"python"}),
    ("https_proxy", "NO_PROXY", {"python"}),
    ("https_proxy", "no_proxy", set()),
]


async def check(stage, address, expected, **settings):
    """Writes through a new client. The timeout is longer than a scenario, so an error must come without it."""
    row = f"{address} {settings}"
    try:
        client = await stage.client(address.format(port=stage.cluster.port), timeout_ms=600_000, **settings)
        await client.put(key=stage.name, value=row)
    except Failure as failure:
        assert expected and expected in failure.message and failure.kind != "unknown", f"{row}: {failure}"
    assert (await stage.cluster.get(stage.name) == row) == (expected is WORKS), row


@heavy_scenario
async def settings_name_addresses_and_files(stage):
    plain = stage.cluster
    await stage.own_cluster(tls=True)
    secured = stage.cluster
    for field, original in (("ca_file", secured.folder / "ca/ca.crt"), ("token_file", secured.token_file)):
        for name, (change, works) in FILES.items():
            file = secured.folder / f"{field}-{name}"
            if change:
                file.touch(0o600)
                file.write_bytes(change(original.read_text()).encode())
            await check(stage, "localhost:{port}", WORKS if works else file.name, **{field: str(file)})
    cut = secured.folder / "cut.crt"
    cut.write_text((secured.folder / "ca/ca.crt").read_text()[:200])
    await check(stage, "localhost:{port}", cut.name, ca_file=str(cut))
    await secured.run("tls", "init", secured.folder / "other", "--broker", "127.0.0.1", "--gateway-host", "localhost")
    await check(stage, "localhost:{port}", "not from a trusted CA", ca_file=str(secured.folder / "other/ca.crt"))
    joined = secured.folder / "joined.crt"
    parts = [(secured.folder / ca / "ca.crt").read_text() for ca in ("other", "ca")]
    joined.write_bytes("".join(f"\ufeff{part}" for part in parts).encode())
    await check(stage, "localhost:{port}", WORKS, ca_file=str(joined))
    await check(stage, "localhost:{port}", "accepts only TLS", ca_file=None)
    for has_tls, address, expected in ADDRESSES:
        stage.cluster = secured if has_tls else plain
        await check(stage, address, expected)


@heavy_scenario
async def settings_come_from_the_variables_of_the_command_line(stage):
    await stage.own_cluster(tls=True)
    dead = f"127.0.0.1:{reserve_port(stage.cleanup)}"
    client = await stage.client_of_variables(
        EVENKEEL_GATEWAY=f"{dead}, https://localhost:{stage.cluster.port}",
        EVENKEEL_CA=stage.cluster.ca_file,
        EVENKEEL_CLI_TLS_SERVER_NAME="localhost",
        EVENKEEL_TOKEN_FILE=str(stage.cluster.token_file),
        EVENKEEL_CERT="",
        EVENKEEL_CERT_KEY="",
        # No call on records needs it.
        EVENKEEL_API=f"http://{dead}/path",
    )
    await client.put(key=stage.name, value="v")
    assert await stage.cluster.get(stage.name) == "v"


@heavy_scenario
async def settings_for_a_proxy_count_in_go_and_python(stage):
    await stage.own_cluster(tls=True)
    port, asked = reserve_port(stage.cleanup), []
    stage.cleanup.callback((await tunnel(port, stage.cluster.port, asked)).close)
    language = await stage.language()
    # Go would bypass a proxy for "localhost" in small letters.
    host = "LOCALHOST"
    # Starting a client takes long, so one that obeys none gets them all at once.
    rows = [([variable], exemption, language in users) for variable, exemption, users in PROXIES]
    if not any(is_used for *_, is_used in rows):
        rows = [([variable for variable, *_ in PROXIES], None, False)]
    for names, exemption, is_used in rows:
        asked.clear()
        variables = dict.fromkeys(names, f"http://127.0.0.1:{port}") | ({exemption: host} if exemption else {})
        settings = {"ca_file": stage.cluster.ca_file, "token_file": str(stage.cluster.token_file)}
        client = await stage.client_of_variables({"gateways": [f"{host}:{stage.cluster.port}"], **settings}, **variables)
        await client.put(key=stage.name, value="v")
        assert bool(asked) == is_used, f"{variables}: {asked}"

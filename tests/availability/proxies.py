"""Runs nginx and HAProxy with the files in deploy/."""

import asyncio
import re
import shutil
import ssl
import struct
from contextlib import closing

from builds import ROOT
from cluster import GATEWAYS, GRPC_PORT, HOSTS, PROXY_HOST
from processes import WAIT_SECONDS, kill, require, start, tail, until

SHIPPED_STREAMS_MAX = 10240
# The shipped files' names for the gateways.
NAMES = dict(zip(GATEWAYS, "abc", strict=True))


class Proxy:
    address = f"{PROXY_HOST}:{GRPC_PORT}"

    def __init__(self, cluster):
        self._cluster = cluster
        self._file = cluster.folder / "proxy.conf"

    async def start(self, streams_max, cleanup):
        secrets = self._cluster.secrets
        shutil.copy(secrets / "proxy.key", secrets / "proxy.crt.key")
        text = (ROOT / "deploy" / self.SHIPPED).read_text()
        for node, name in NAMES.items():
            text = text.replace(f"{name}.example.net", HOSTS[node])
        text = text.replace("/etc/evenkeel", str(secrets))
        text = text.replace(f"streams {SHIPPED_STREAMS_MAX}", f"streams {streams_max}")
        text = re.sub(r"(listen|bind) :?(?=\d)", rf"\1 {PROXY_HOST}:", text)
        self._file.write_text(self._with_main_file(text))
        log = self._cluster.folder / "proxy.log"
        process = await start([*self.COMMAND, self._file], log)
        cleanup.push_async_callback(kill, process)

        async def announced_streams_max():
            require(process.returncode is None, f"the proxy to run:\n{tail(log)}")
            try:
                return await asyncio.wait_for(self._read_streams_max(), WAIT_SECONDS)
            except ConnectionRefusedError:
                return None

        announced = await until("the proxy to listen", announced_streams_max)
        require(announced == streams_max, f"the proxy to allow {streams_max} streams, not {announced}")

    async def _read_streams_max(self):
        """From the SETTINGS frame with which an HTTP/2 server begins."""
        tls = ssl.create_default_context(cafile=self._cluster.secrets / "ca.crt")
        tls.set_alpn_protocols(["h2"])
        reader, writer = await asyncio.open_connection(PROXY_HOST, GRPC_PORT, ssl=tls)
        with closing(writer):
            empty_settings = b"\0\0\0\4\0\0\0\0\0"
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + empty_settings)
            header = await reader.readexactly(9)
            settings = await reader.readexactly(int.from_bytes(header[:3], "big"))
        max_concurrent_streams = 3
        return dict(struct.iter_unpack(">HI", settings))[max_concurrent_streams]


class Nginx(Proxy):
    SHIPPED = "nginx.conf"
    COMMAND = ("/usr/sbin/nginx", "-e", "stderr", "-c")

    def _with_main_file(self, shipped):
        """The shipped file names the settings that the main one needs, in a comment."""
        named = "\n".join(re.findall(r"(?m)^#     (.*)", shipped))
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        folders = "".join(f"{kind}_temp_path {self._file}.{kind};" for kind in kinds)
        main = f"daemon off; master_process off; pid {self._file}.pid; {named}"
        return f"{main}\nhttp {{ access_log off; {folders}\n{shipped}}}"


class HAProxy(Proxy):
    SHIPPED = "haproxy.cfg"
    COMMAND = ("/usr/sbin/haproxy", "-db", "-f")

    def _with_main_file(self, shipped):
        """Debian's main file has such a socket too."""
        return f"global\n    stats socket {self._file}.socket level admin\n{shipped}"

    async def begin_maintenance(self, node):
        await self._command(f"set server evenkeel_ready/{NAMES[node]} state maint")
        statistics = await self._command("show stat")
        require(re.search(rf"(?m)^evenkeel_grpc,{NAMES[node]},.*,MAINT", statistics), "a server in maintenance")

    async def end_streams(self, older_than_seconds):
        """As a route timeout of Envoy does. Returns how many it has ended."""
        streams = re.findall(r"(?m)^(0x\w+): .* fe=evenkeel_grpc .* age=(\d+)s ", await self._command("show sess"))
        old = [stream for stream, age in streams if int(age) >= older_than_seconds]
        if old:
            await self._command(";".join(f"shutdown session {stream}" for stream in old))
        return len(old)

    async def _command(self, line):
        reader, writer = await asyncio.open_unix_connection(f"{self._file}.socket")
        with closing(writer):
            writer.write(f"{line}\n".encode())
            return (await asyncio.wait_for(reader.read(), WAIT_SECONDS)).decode()


# How clients reach the gateways. With `direct`, they have a list of addresses.
PATHS = {"direct": None, "nginx": Nginx, "haproxy": HAProxy}

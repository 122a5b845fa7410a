"""A client of the HTTP API that never retries, so that it hides no failure."""

import http.client
import json
import ssl
import urllib.parse

SERVICE = "evenkeel-gateway.store.svc.cluster.local"


class Gateway:
    def __init__(self, ca, token, host=SERVICE, port=8080):
        self.tls = ssl.create_default_context(cadata=ca)
        self.headers = {"Authorization": f"Bearer {token.strip()}"} if token else {}
        self.address = host, port

    def request(self, method, path, body=None, headers=None):
        """Returns the status and the body. Each request has a connection of its own."""
        connection = http.client.HTTPSConnection(*self.address, timeout=60, context=self.tls)
        try:
            connection.request(method, path, body, self.headers | (headers or {}))
            response = connection.getresponse()
            return response.status, response.read().decode()
        except http.client.HTTPException as error:
            raise ConnectionError(f"{method} {path}: {error!r}") from error
        finally:
            connection.close()

    def call(self, method, path, body=None):
        status, text = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {status} {text}"
        return text

    def get(self, path):
        return json.loads(self.call("GET", path))

    def records(self):
        """All records, as {key: (value, version)}."""
        records, query = {}, {"limit": 1000}
        while True:
            page = self.get(f"/v2/records?{urllib.parse.urlencode(query)}")
            records |= {record["key"]: (record["value"], record["version"]) for record in page["records"]}
            if not page["nextPageToken"]:
                return records
            query["pageToken"] = page["nextPageToken"]

    def leaders(self):
        return {each["partitionId"]: each["leader"] for each in self.get("/cluster/v2/partitions")["partitions"]}

    def members(self):
        """The brokers in the cluster map that have not left, by id."""
        return {each["nodeId"]: each for each in self.get("/cluster/v2/map")["brokers"] if each["state"] != "LEFT"}

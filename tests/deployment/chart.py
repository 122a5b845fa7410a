"""Lints and renders the chart for several values, validates what comes out, and prints all objects as one JSON list per case.

Custom resources, which kubernetes-validate passes over, are checked against SHAPES below. Usage: chart.py CHART KUBERNETES_VERSION
"""

import contextlib
import json
import pathlib
import re
import shutil
import sys
import tempfile
import tomllib

import helm_python
import kubernetes_validate
import yaml

# Values of each case; the chart must be refused where the value is a text, which is part of the refusal.
SECURED = {"security": {"existingSecret": "evenkeel"}}
EVERYTHING = {
    **SECURED,
    "image": {"repository": "registry.example.net/evenkeel", "tag": "1.2.3", "pullSecrets": ["pull"]},
    "broker": {
        "replicas": 5,
        "storage": {"size": "100Gi", "className": "fast"},
        "partitions": 2,
        "settings": {
            "raft": {"lease": "1s", "priority_election": True},
            "limits": {"in_flight_writes_max": 1000},
            "auth": {"client_certificates": True, "certificate_roles": ["prometheus=read"]},
            "partitioning": {
                "scheme": "fixed",
                "fixed": [{"partition_id": 1, "nodes": ["0=3", "1=2", "2=1"]}, {"partition_id": 2, "nodes": ["3=3", "4=2", "0=1"]}],
            },
            "exporters": [
                {"name": "files", "kind": "json-lines", "directory": "/var/lib/evenkeel/exports"},
                {"name": "hook", "kind": "http", "url": "http://me:password@hook.example.net/?a=1&b=2", "batch_bytes_max": 4194304},
                {"name": "tls", "kind": "http", "url": "https://hook.example.net/", "ca_file": "/etc/evenkeel/exporters/ca.crt"},
            ],
        },
        "exportersCa": "receivers",
        "nodeSelector": {"disk": "nvme"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "podAnnotations": {"a": "b"},
        "drainSeconds": 300,
    },
    "gateway": {
        "replicas": 3,
        "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
        "settings": {
            "limits": {"batch_bytes_max": 4194304},
            "network": {"leave_delay": "1m 30s"},
            "traces": {"endpoint": "http://collector.example.net:4317", "sample_ratio": 0.01},
        },
        "podAnnotations": {"a": "b"},
    },
    "networkPolicy": {
        "clients": [{"namespaceSelector": {"matchLabels": {"team": "app"}}}],
        "monitoring": [{"namespaceSelector": {"matchLabels": {"team": "sre"}}}],
    },
    "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "prometheusRule": {
        "enabled": True,
        "labels": {"release": "prometheus"},
        "runbooks": "https://wiki.example.com/evenkeel/docs/runbooks/",
    },
    "grafanaDashboard": {"enabled": True},
}
VALUES = pathlib.Path(sys.argv[1], "values.yaml").read_text()
CASES = {
    "secured": SECURED,
    "insecure": {"security": {"insecure": True}},
    "everything": EVERYTHING,
    "example": {**SECURED, "broker": {"settings": yaml.safe_load(re.search(r"# Example: (.*)", VALUES)[1])}},
    "open": {**SECURED, "networkPolicy": {"enabled": False}, "broker": {"hostSpread": "ScheduleAnyway"}},
}
REFUSED = {
    "neither secured nor insecure": {},
    "both": {"security": {"existingSecret": "a", "insecure": True}},
    "misspelt": {**SECURED, "brokers": {"replicas": 3}},
    "misspelt below": {**SECURED, "broker": {"replica": 3}},
    "no brokers": {**SECURED, "broker": {"replicas": 0}},
    "too many replicas": {**SECURED, "broker": {"replicationFactor": 4}},
    "a size that is none": {**SECURED, "broker": {"storage": {"size": "big"}}},
    "runbooks nowhere": {**SECURED, "prometheusRule": {"runbooks": "docs/runbooks"}},
    "a setting without section": {**SECURED, "broker": {"settings": {"lease": "1s"}}},
    "a wait without bound": {**SECURED, "broker": {"drainSeconds": 100000}},
    "one scrape in what rates are taken over": {**SECURED, "serviceMonitor": {"interval": "1m"}},
}

# For each custom resource: fields by path, with their types; "*" is every element of a list, and "!" marks what must be there.
SHAPES = {
    ("monitoring.coreos.com/v1", "ServiceMonitor"): {
        "spec": {
            "selector!": {"matchLabels!": dict},
            "endpoints!": [
                {
                    "port!": str,
                    "path": str,
                    "interval": str,
                    "scheme": str,
                    "tlsConfig": {"ca": {"secret": {"name!": str, "key!": str}}, "serverName": str},
                    "authorization": {"credentials": {"name!": str, "key!": str}},
                    "relabelings": [{"targetLabel": str, "replacement": str}],
                }
            ],
        }
    },
    ("monitoring.coreos.com/v1", "PrometheusRule"): {
        "spec": {
            "groups!": [
                {
                    "name!": str,
                    "interval": str,
                    "rules!": [
                        {
                            "alert": str,
                            "record": str,
                            "expr!": str,
                            "for": str,
                            "labels": dict,
                            "annotations": dict,
                            "keep_firing_for": str,
                        }
                    ],
                }
            ]
        }
    },
}


def check_shape(value, shape, path):
    if isinstance(shape, type):
        assert isinstance(value, shape), f"{path} = {value!r}: is no {shape.__name__}"
    elif isinstance(shape, list):
        assert isinstance(value, list) and value, f"{path} = {value!r}: is no list with something in it"
        for index, element in enumerate(value):
            check_shape(element, shape[0], f"{path}[{index}]")
    else:
        assert isinstance(value, dict), f"{path} = {value!r}: is no object"
        known = {key.rstrip("!"): inner for key, inner in shape.items()}
        missing = [key for key in shape if key.endswith("!") and key.rstrip("!") not in value]
        assert not missing, f"{path}: lacks {missing}"
        for key, element in value.items():
            assert key in known, f"{path}.{key}: there is no such field"
            check_shape(element, known[key], f"{path}.{key}")


def render(chart, values):
    objects = []
    for path, text in chart.render(values, name="test", namespace="store").items():
        if path.endswith("NOTES.txt"):
            assert "evenkeel" in text, text
            continue
        for document in yaml.safe_load_all(text):
            if document is not None:
                objects.append((path, document))
    return objects


def validate(path, document, version):
    where = f"{path}: {document['kind']} {document['metadata']['name']}"
    shape = SHAPES.get((document["apiVersion"], document["kind"]))
    if shape is not None:
        check_shape(document["spec"], shape["spec"], f"{where}: spec")
        return
    assert "." not in document["apiVersion"] or ".k8s.io/" in document["apiVersion"], f"{where}: has no check"
    try:
        kubernetes_validate.validate(document, version, strict=True)
    except Exception as error:
        raise AssertionError(f"{where}: {error}") from error


def pods(chart, values):
    """What brokers and gateways are started from, by kind."""
    sets = [document for _, document in render(chart, values) if document["kind"] in ("StatefulSet", "Deployment")]
    return {document["kind"]: document["spec"]["template"] for document in sets}


@contextlib.contextmanager
def edited(folder, file, before, after):
    """The chart with another text in one of its files."""
    with tempfile.TemporaryDirectory() as scratch:
        copy = pathlib.Path(shutil.copytree(folder, f"{scratch}/evenkeel")) / file
        text = copy.read_text()
        assert before in text, f"{file} has no {before!r}"
        copy.write_text(text.replace(before, after))
        with helm_python.Chart.load(f"{scratch}/evenkeel") as chart:
            yield chart


def check_restarts(folder, chart):
    """Other pods mean restarts: only what concerns a kind of process may change them."""
    before = pods(chart, SECURED)
    for name, kind in [("broker", "StatefulSet"), ("gateway", "Deployment")]:
        after = pods(chart, {**SECURED, name: {"settings": {"limits": {"threads": 1}}}})
        changed = [kind for kind in before if before[kind] != after[kind]]
        assert changed == [kind], f"a setting of the {name} changes {changed}"
    with edited(folder, "Chart.yaml", "\nversion: ", "\nversion: 9") as newer:
        assert pods(newer, SECURED) == before, "another version of the chart alone changes pods"


def check_names(chart):
    """The preStop hook and other commands are answered where only those are who call by names that were given."""
    named = {"settings": {"network": {"host_names": ["ops.example.net"]}}}
    values = {"security": {"insecure": True}, "broker": named, "gateway": {**named, "service": {"type": "NodePort"}}}
    [settings] = [document["stringData"] for _, document in render(chart, values) if "broker.toml" in document.get("stringData", {})]
    names = {kind: tomllib.loads(settings[f"{kind}.toml"])["network"]["host_names"] for kind in ("broker", "gateway")}
    [broker] = pods(chart, values)["StatefulSet"]["spec"]["containers"]
    called = {variable["name"]: variable.get("value") for variable in broker["env"]}
    gateways = [called["EVENKEEL_GATEWAY"].split(":")[0], called["EVENKEEL_MONITORING"].removeprefix("http://").split(":")[0]]
    assert names["gateway"] == ["ops.example.net", *gateways], names
    hook = called["EVENKEEL_CLI_PRE_STOP_BROKER_MONITORING"].removeprefix("http://").split(":")[0]
    pods_called = [hook.replace("$(POD_NAME)", f"test-evenkeel-broker-{node}") for node in range(3)]
    assert names["broker"] == ["ops.example.net", *pods_called], names


def refusal(folder, running, values):
    """What an upgrade to the seventh revision is refused with, empty when it is not. What runs is told by a cluster, which there is
    none of here: it is put in its place."""
    asked = 'lookup "apps/v1" "StatefulSet" .Release.Namespace $name'
    with edited(folder, "templates/brokers.yaml", asked, f"fromJson `{json.dumps(running)}`") as chart:
        try:
            chart.validate_schema(values)
            chart.render(values, name="test", namespace="store", revision=7, is_upgrade=True)
        except helm_python.HelmError as error:
            return str(error)
    return ""


def check_upgrades(folder, chart):
    """An upgrade is refused where it would stop brokers that the others need."""
    sets = [document for _, document in render(chart, SECURED) if document["kind"] == "StatefulSet"]
    made = sets[0]["metadata"]["annotations"]

    def running(ready, annotations=made):
        status = {"readyReplicas": ready} if ready else {}
        return {"metadata": {"annotations": annotations}, "spec": {"replicas": 3}, "status": status}

    def brokers(**values):
        return {**SECURED, "broker": values}

    insecure = {"security": {"insecure": True}}
    unready, layout, spoken_to = "brokers are ready", "must not change", "do not speak to each other"
    for state, values, expected in [
        (running(3), SECURED, ""),
        (running(2), SECURED, unready),
        (running(0), SECURED, unready),
        (running(2), SECURED, "--set broker.upgradeWhileUnready=7"),
        (running(2), brokers(upgradeWhileUnready=7), ""),
        # Leave that was given to an earlier upgrade, and that of the first chart.
        (running(2), brokers(upgradeWhileUnready=6), unready),
        (running(2), brokers(upgradeWhileUnready=True), unready),
        (running(3), brokers(replicas=5), layout),
        (running(3), brokers(replicas=4, upgradeWhileUnready=7), layout),
        (running(3), brokers(partitions=24), layout),
        (running(3), brokers(replicationFactor=1), "add --set clusterId=production,broker.replicas=3,broker.partitions=12,"),
        (running(3), {**SECURED, "clusterId": "other"}, layout),
        (running(3), insecure, spoken_to),
        # Nobody serves: what a set was wrongly made with can be put right.
        (running(0), brokers(replicas=5, upgradeWhileUnready=7), ""),
        # Made by the first chart.
        (running(3, {}), brokers(replicas=5), ""),
        ({}, insecure, ""),
    ]:
        told = refusal(folder, state, values)
        assert expected in told and bool(expected) == bool(told), f"{state}, {values}: {told or 'taken'}"


def check_backup(folder, chart, version):
    """The job that docs/operations/backup.md shows reaches a cluster that was installed as deploy/README.md says, and is let in."""
    root = pathlib.Path(folder).resolve().parents[2]
    shown = [text.split("```")[0] for text in (root / "docs/operations/backup.md").read_text().split("```yaml\n")[1:]]
    [job] = [yaml.safe_load(text) for text in shown if "kind: CronJob" in text]
    kubernetes_validate.validate(job, version, strict=True)
    pod = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    flags = dict(zip(container["args"], container["args"][1:]))

    values = {**SECURED, "image": {"repository": "registry.example.net/evenkeel"}}
    rendered = chart.render(values, name="evenkeel", namespace="store")
    brokers = next(yaml.safe_load_all(rendered["evenkeel/templates/brokers.yaml"]))
    settings = yaml.safe_load(rendered["evenkeel/templates/configuration.yaml"])
    [broker] = brokers["spec"]["template"]["spec"]["containers"]
    [gateway] = [variable["value"] for variable in broker["env"] if variable["name"] == "EVENKEEL_GATEWAY"]
    assert (container["image"], flags["--gateway"]) == (broker["image"], gateway), f"{container}: not {gateway}"

    installed = (root / "deploy/README.md").read_text()
    host = gateway.split(":")[0]
    assert f" g={host}\n" in installed, f"no certificate is for {host}"
    [secret] = [volume["secret"] for volume in pod["volumes"] if "secret" in volume]
    assert f"create secret generic {secret['secretName']} " in installed, secret
    assert settings["metadata"]["name"] != secret["secretName"], "the chart would have to overwrite the operator's own Secret"
    assert not secret["defaultMode"] & 0o004, "everybody can read the token, so it is refused"
    [mounted] = [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "security"]
    for flag in ("--ca", "--token-file"):
        files = [f"{mounted}/{key}" for key in re.findall(r"--from-file=([a-z.]+)", installed)]
        assert flags[flag] in files, f"{flag} {flags[flag]} is none of {files}"


def main():
    folder, version = sys.argv[1:]
    for values in CASES.values():
        report = helm_python.lint(folder, values, strict=True, kube_version=f"v{version}.0")
        bad = [message for message in report["messages"] if message["severity"] >= 2]
        assert not bad and not report["errors"], report
    cases = {}
    with helm_python.Chart.load(folder) as chart:
        for name, values in REFUSED.items():
            try:
                chart.validate_schema(values)
                chart.render(values)
            except helm_python.HelmError:
                continue
            raise AssertionError(f"{name}: the chart takes {values}")
        for name, values in CASES.items():
            chart.validate_schema(values)
            objects = render(chart, values)
            for path, document in objects:
                validate(path, document, version)
            cases[name] = [document for _, document in objects]
        check_restarts(folder, chart)
        check_names(chart)
        check_upgrades(folder, chart)
        check_backup(folder, chart, version)
    json.dump(cases, sys.stdout)


main()

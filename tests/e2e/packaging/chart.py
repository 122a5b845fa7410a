"""Renders the chart for several values, and prints all objects as one JSON list per case.

With Kubernetes versions, it also lints and validates them, and checks the chart's refusals. Custom resources, which
kubernetes-validate passes over, are checked against SHAPES below. Usage: chart.py CHART [KUBERNETES_VERSION...]
"""

import base64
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

SECURED = {"security": {"existingSecret": "evenkeel"}}
EVERYTHING = {
    **SECURED,
    "enabled": True,
    "global": {"team": "store"},
    "serviceAccount": {"name": "store", "annotations": {"a": "b"}},
    "priorityClassName": "high",
    "podLabels": {"team": "store", "app.kubernetes.io/component": "not this"},
    "extraEnv": [{"name": "TZ", "value": "UTC"}],
    "podSecurityContext": {"fsGroup": 1000},
    "backup": {"enabled": True, "className": "far"},
    "restore": {"file": "a b.jsonl", "overwrite": True},
    "jobs": {
        "extraVolumes": [{"name": "more", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    },
    "image": {
        "repository": "registry.example.net/evenkeel",
        "tag": "1.2.3",
        "pullSecrets": ["pull"],
    },
    "broker": {
        "replicas": 5,
        "storage": {"size": "100Gi", "className": "fast"},
        "partitions": 2,
        "settings": {
            "raft": {"lease": "1s", "priority_election": True, "removed": None},
            "limits": {"in_flight_writes_max": 1000},
            "auth": {
                "client_certificates": True,
                "certificate_roles": ["prometheus=read"],
            },
            "partitioning": {
                "scheme": "fixed",
                "fixed": [
                    {"partition_id": 1, "nodes": ["0=3", "1=2", "2=1"]},
                    {"partition_id": 2, "nodes": ["3=3", "4=2", "0=1"]},
                ],
            },
            "exporters": [
                {
                    "name": "files",
                    "kind": "json-lines",
                    "directory": "/var/lib/evenkeel/exports",
                },
                {
                    "name": "hook",
                    "kind": "http",
                    "url": "http://me:password@hook.example.net/?a=1&b=2",
                    "batch_bytes_max": 4194304,
                },
                {
                    "name": "tls",
                    "kind": "http",
                    "url": "https://hook.example.net/",
                    "ca_file": "/etc/evenkeel/exporters/ca.crt",
                    "token_file": "/etc/evenkeel/exporter-secrets/token",
                },
            ],
        },
        "exportersCa": "receivers",
        "exportersSecret": "credentials",
        "zoneLabel": "topology.kubernetes.io/zone",
        "priorityClassName": "higher",
        "extraEnv": [{"name": "RUST_LOG", "value": "debug"}],
        "securityContext": {"runAsUser": 1000},
        "affinity": {
            "podAntiAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": [
                    {
                        "topologyKey": "rack",
                        "labelSelector": {"matchLabels": {"a": "b"}},
                    }
                ]
            }
        },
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
            "traces": {
                "endpoint": "http://collector.example.net:4317",
                "sample_ratio": 0.01,
            },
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
    "defaults": {},
    "backups": {"backup": {"enabled": True}},
    "starting over": {
        "backup": {"enabled": True},
        "restore": {"disks": ["disk-1.jsonl.zst", "disk-2.jsonl.zst"], "prefer": "/backup/"},
    },
    "following": {
        "backup": {"enabled": True, "follow": True, "every": "30s"},
        "restore": {"until": "2027-01-05T14:03:00Z"},
    },
    "insecure": {
        "security": {"insecure": True},
        "backup": {"enabled": True, "existingClaim": "mine"},
    },
    "everything": EVERYTHING,
    "example": {
        **SECURED,
        "broker": {
            "settings": yaml.safe_load(re.search(r"# Example: (.*)", VALUES)[1])
        },
    },
    "open": {
        **SECURED,
        "networkPolicy": {"enabled": False},
        "rbac": {"create": False},
        "serviceAccount": {"create": False},
        "broker": {"hostSpread": "ScheduleAnyway", "zones": ["a", "b"]},
    },
}
REFUSED = {
    "zones from two sources": {"broker": {"zones": ["a"], "zoneLabel": "zone"}},
    "an image before the last release": {"image": {"tag": "0.7.0"}},
    "a hold that brokers refuse": {"broker": {"settings": {"cluster": {"version_max": "0.4"}}}},
    "a setting that contradicts its value": {
        "broker": {"settings": {"cluster": {"partitions": 7}}}
    },
    "a follower without backups": {"backup": {"follow": True}},
    "cuts too often": {"backup": {"enabled": True, "follow": True, "every": "5s"}},
    "both": {"security": {"existingSecret": "a", "insecure": True}},
    "misspelt": {**SECURED, "brokers": {"replicas": 3}},
    "misspelt below": {**SECURED, "broker": {"replica": 3}},
    "no brokers": {**SECURED, "broker": {"replicas": 0}},
    "too many replicas": {**SECURED, "broker": {"replicationFactor": 4}},
    "a size that is none": {**SECURED, "broker": {"storage": {"size": "big"}}},
    "runbooks nowhere": {**SECURED, "prometheusRule": {"runbooks": "docs/runbooks"}},
    "a setting without section": {**SECURED, "broker": {"settings": {"lease": "1s"}}},
    "a wait without bound": {**SECURED, "broker": {"drainSeconds": 100000}},
    "one scrape in what rates are taken over": {
        **SECURED,
        "serviceMonitor": {"interval": "1m"},
    },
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
                    "tlsConfig": {
                        "ca": {"secret": {"name!": str, "key!": str}},
                        "serverName": str,
                    },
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
        assert isinstance(value, list) and value, (
            f"{path} = {value!r}: is no list with something in it"
        )
        for index, element in enumerate(value):
            check_shape(element, shape[0], f"{path}[{index}]")
    else:
        assert isinstance(value, dict), f"{path} = {value!r}: is no object"
        known = {key.rstrip("!"): inner for key, inner in shape.items()}
        missing = [
            key for key in shape if key.endswith("!") and key.rstrip("!") not in value
        ]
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
    assert "." not in document["apiVersion"] or ".k8s.io/" in document["apiVersion"], (
        f"{where}: has no check"
    )
    try:
        kubernetes_validate.validate(document, version, strict=True)
    except Exception as error:
        raise AssertionError(f"{where}: {error}") from error


def pods(chart, values):
    """What brokers and gateways are started from, by kind."""
    sets = [
        document
        for _, document in render(chart, values)
        if document["kind"] in ("StatefulSet", "Deployment")
    ]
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
    assert (
        pods(chart, {**SECURED, "broker": {"replicas": 5, "replicationFactor": 5}})
        == before
    ), "scaling restarts pods"
    with edited(folder, "Chart.yaml", "\nappVersion: ", "+abc\nappVersion: ") as newer:
        assert "+abc" not in str(render(newer, SECURED)), "a label has a plus"
        assert pods(newer, SECURED) == before, (
            "another version of the chart alone changes pods"
        )


def check_names(chart):
    """The preStop hook and other commands are answered where only those are who call by names that were given."""
    named = {"settings": {"network": {"host_names": ["ops.example.net"]}}}
    values = {
        "security": {"insecure": True},
        "broker": named,
        "gateway": {**named, "service": {"type": "NodePort"}},
    }
    [settings] = [
        document["stringData"]
        for _, document in render(chart, values)
        if "broker.toml" in document.get("stringData", {})
    ]
    names = {
        kind: tomllib.loads(settings[f"{kind}.toml"])["network"]["host_names"]
        for kind in ("broker", "gateway")
    }
    [broker] = pods(chart, values)["StatefulSet"]["spec"]["containers"]
    called = {variable["name"]: variable.get("value") for variable in broker["env"]}
    gateways = [
        called["EVENKEEL_GATEWAY"].split(":")[0],
        called["EVENKEEL_MONITORING"].removeprefix("http://").split(":")[0],
    ]
    assert names["gateway"] == ["ops.example.net", *gateways], names
    hook = (
        called["EVENKEEL_CLI_PRE_STOP_BROKER_MONITORING"]
        .removeprefix("http://")
        .split(":")[0]
    )
    pods_called = [
        hook.replace("$(POD_NAME)", f"test-evenkeel-broker-{node}") for node in range(3)
    ]
    assert names["broker"] == ["ops.example.net", *pods_called], names


def check_earlier_values(folder, chart):
    """`--reuse-values` puts the defaults of the earlier chart in place of this one's."""
    defaults = yaml.safe_load(VALUES)
    added = [
        "fullnameOverride",
        "stopped",
        "serviceAccount",
        "rbac",
        "jobs",
        "backup",
        "restore",
        "podSecurityContext",
        "securityContext",
    ]
    earlier = {key: value for key, value in defaults.items() if key not in added}
    earlier["broker"] = {
        key: value
        for key, value in defaults["broker"].items()
        if key not in ("zones", "decommissionSeconds")
    }
    earlier["security"] = {"existingSecret": "", "insecure": False}
    with tempfile.TemporaryDirectory() as scratch:
        copy = pathlib.Path(shutil.copytree(folder, f"{scratch}/evenkeel"))
        (copy / "values.yaml").write_text(yaml.safe_dump(earlier))
        with helm_python.Chart.load(str(copy)) as reused:
            for values in ({}, {**SECURED, "backup": {"enabled": True}}):
                assert render(reused, values) == render(chart, values), values


def existing(chart, pods, volumes=3, kind="formed", values=SECURED, image="evenkeel:0.8.0", release="0.8.0", hold=None):
    """What the chart looks up. Each letter of `pods` is a broker that is Ready, Unready or Terminating. `kind` is a release whose
    cluster has "formed" or is "new", one of an "earlier" chart, or "none". The chart of `release` has installed it."""
    made = {
        (document["kind"], document["metadata"]["name"]): document
        for _, document in render(chart, values)
    }
    name = "test-evenkeel-broker"
    settings = made["Secret", "test-evenkeel-settings"]["stringData"]["broker.toml"]
    if hold:
        settings = settings.replace("\n[cluster]", f"\n[cluster]\nversion_max = {json.dumps(hold)}")
    config = {
        **made["ConfigMap", name]["data"],
        **({"join": "a:1"} if kind == "formed" else {}),
    }
    annotations = (
        {
            "evenkeel/layout": "clusterId=production,broker.replicas=3,broker.partitions=12"
        }
        if kind == "earlier"
        else {}
    )

    def pod(node, state):
        metadata = {
            "name": f"{name}-{node}",
            **({"deletionTimestamp": "2026-01-01T00:00:00Z"} if state == "T" else {}),
        }
        return {
            "metadata": metadata,
            "spec": {"containers": [{"name": "mesh", "image": "proxy:0.2.0"}, {"name": "broker", "image": image}]},
            "status": {"conditions": [{"type": "Ready", "status": str(state != "U")}]},
        }

    return {
        "sets": [
            {
                "metadata": {
                    **made["StatefulSet", name]["metadata"],
                    "annotations": annotations,
                    "labels": made["StatefulSet", name]["metadata"]["labels"] | {"app.kubernetes.io/version": release},
                }
            }
        ]
        if pods
        else [],
        "pods": [pod(node, state) for node, state in enumerate(pods)],
        "claims": [
            {"metadata": {"name": f"data-{name}-{node}"}} for node in range(volumes)
        ],
        "config": config if kind in ("formed", "new") else {},
        "settings": {}
        if kind == "none"
        else {"broker.toml": base64.b64encode(settings.encode()).decode()},
    }


def without_kubernetes(folder):
    """The chart, with the value `global.existing` in place of what it looks up."""
    return edited(
        folder,
        "templates/_checks.tpl",
        'include "evenkeel.existing" . | fromJson',
        ".Values.global.existing",
    )


def refusal(chart, found, flags):
    """What an upgrade to the seventh revision with these `--set` flags is refused with; empty if it is not."""
    values = {"security": dict(SECURED["security"]), "global": {"existing": found}}
    for flag in filter(None, flags.split(",")):
        path, text = flag.split("=")
        *sections, key = path.split(".")
        section = values
        for name in sections:
            section = section.setdefault(name, {})
        section[key] = yaml.safe_load(text) if text else ""
    try:
        chart.validate_schema(values)
        chart.render(
            values, name="test", namespace="store", revision=7, is_upgrade=True
        )
    except helm_python.HelmError as error:
        return str(error)
    return ""


def check_upgrades(folder, chart):
    """An upgrade is refused where it would stop brokers that the others need, or does not fit the data. The `--set` that a refusal
    names gets past it."""
    five = {**SECURED, "broker": {"replicas": 5}}
    doubled = {**SECURED, "broker": {"partitions": 24}}
    assert existing(chart, "RRR", values=doubled)["config"]["partitions"] == "24"
    sets = [made for values in (SECURED, doubled) for _, made in render(chart, values) if made["kind"] == "StatefulSet"]
    assert sets[0] == sets[1], "a doubling restarts no broker"
    insecure = "security.insecure=true,security.existingSecret="
    table = [
        (existing(chart, "RRR"), "", ""),
        (existing(chart, "RRR"), "broker.replicas=5,broker.replicationFactor=5", ""),
        (
            existing(chart, "RRR"),
            "broker.partitions=18,clusterId=other",
            "clusterId=production,broker.partitions=12",
        ),
        (
            existing(chart, "RRR"),
            "fullnameOverride=other",
            "fullnameOverride=test-evenkeel",
        ),
        (existing(chart, "RRR"), insecure, "stopped=true"),
        (existing(chart, "RRR"), "security.existingSecret=", "stopped=true"),
        (existing(chart, "RUR"), "", "broker.upgradeWhileUnready=7"),
        # Permission that was given to an earlier upgrade, and that of the first chart.
        (
            existing(chart, "RUR"),
            "broker.upgradeWhileUnready=6",
            "broker.upgradeWhileUnready=7",
        ),
        (
            existing(chart, "RUR"),
            "broker.upgradeWhileUnready=true",
            "broker.upgradeWhileUnready=7",
        ),
        (existing(chart, "UUR"), "", "stopped=true"),
        # Back from brokers that never started.
        (existing(chart, "RRRUU", 5, values=five), "", ""),
        (existing(chart, "RRRRR", 5, values=five) | {"status": "failed"}, "", "broker.replicas=5"),
        (existing(chart, "RRRRR", 5, values=five) | {"status": "failed"}, "broker.shrinkInRevision=7", ""),
        (existing(chart, "RRR", kind="new") | {"state": {"EVENKEEL_CLUSTER_JOIN": "a:1"}}, "broker.replicas=5", ""),
        # A rolling upgrade begins at 0.8.0 and cluster version 0.5.
        (existing(chart, "RRR", hold="0.5"), "", ""),
        (existing(chart, "RRR", hold="0.4"), "", "stopped=true"),
        (existing(chart, "RRR", hold=0.4), "", "stopped=true"),
        (existing(chart, "RRR", image="evenkeel:0.7.0"), "", "stopped=true"),
        (existing(chart, "TTT", image="evenkeel:0.7.0"), "", "stopped=true"),
        (existing(chart, "RRR", image="host:5000/evenkeel:v0.7.1@sha256:0a"), "", "stopped=true"),
        (existing(chart, "RRR", image="evenkeel:0.10.0", release="0.7.0"), "", ""),
        (existing(chart, "RRR", image="evenkeel:stable", release="0.7.0"), "", "stopped=true"),
        (existing(chart, "RRR", image="evenkeel:stable"), "", ""),
        (existing(chart, "", hold="0.4", release="0.7.0"), "", ""),
        # Stopped.
        (existing(chart, "TTT"), insecure, ""),
        (existing(chart, ""), "broker.replicas=5", ""),
        (existing(chart, "", 5, values=five), "", "broker.replicas=5"),
        (existing(chart, ""), "broker.partitions=48", "broker.partitions=12"),
        # Partitions only double.
        (existing(chart, "RRR"), "broker.partitions=24", ""),
        (existing(chart, "RRR", values=doubled), "", "broker.partitions=24"),
        (existing(chart, "RRR", kind="new"), "broker.partitions=24", "broker.partitions=12"),
        # No broker has started with the present values.
        (existing(chart, "UUU", kind="new"), "broker.partitions=24", "stopped=true"),
        (existing(chart, "RRR", kind="new"), "broker.replicas=5", "broker.replicas=3"),
        (
            existing(chart, "RRR", kind="new"),
            "broker.replicationFactor=1",
            "broker.replicationFactor=3",
        ),
        (existing(chart, "RRR", kind="earlier"), "", ""),
        (
            existing(chart, "RRR", kind="earlier"),
            "broker.replicas=5",
            "broker.replicas=3",
        ),
        (existing(chart, "RRR", kind="earlier"), insecure, "stopped=true"),
        (existing(chart, "", kind="earlier"), "broker.replicas=5", "broker.replicas=3"),
        (existing(chart, "", kind="earlier"), insecure, ""),
        (existing(chart, "", 0, kind="none"), "broker.replicas=5", ""),
        (existing(chart, "", 5, kind="none"), "", "broker.replicas=5"),
    ]
    with without_kubernetes(folder) as stubbed:
        for row, (found, flags, expected) in enumerate(table):
            refused = refusal(stubbed, found, flags)
            advice = re.search(r"add --set ([^ ]*[^ ,])", refused)
            assert (advice[1] if advice else refused) == expected, (
                f"row {row}, {flags}: {refused or 'accepted'}"
            )
            refused = refusal(stubbed, found, f"{flags},{expected}")
            assert not refused, f"row {row}, after {expected}: {refused}"


def check_pinning(folder, chart):
    """Brokers with new volumes never bootstrap a cluster beside one that has data, and a restore still gets a new one."""
    name = "test-evenkeel-broker"
    [broker] = pods(chart, SECURED)["StatefulSet"]["spec"]["containers"]
    # What the scale Job records, and what a reinstall does.
    assert broker["envFrom"] == [{"configMapRef": {"name": f"{name}-state", "optional": True}}]
    source = {"configMapKeyRef": {"name": name, "key": "join", "optional": True}}
    assert {"name": "EVENKEEL_CLUSTER_JOIN", "valueFrom": source} in broker["env"]

    def reinstall(*claims, **metadata):
        found = [{"metadata": {"name": f"data-{name}-{node}", **metadata}} for node in claims]
        return existing(chart, "", kind="none") | {"claims": found}

    def upgrade(**config):
        found = existing(chart, "", kind="new")
        return found | {"config": found["config"] | config}

    table = [
        ("a first install, or a restore", reinstall(), False),
        ("a restore while a claim is being deleted", reinstall(2, deletionTimestamp="2026-01-01T00:00:00Z"), False),
        ("all claims", reinstall(0, 1, 2), False),
        ("too few new volumes to bootstrap", reinstall(0, 2), False),
        ("most claims are lost", reinstall(2), True),
        ("an upgrade before the Job has ended", upgrade(lostClaims="true", join="a:1"), True),
        ("an upgrade after it", upgrade(lostClaims="true"), False),
    ]
    seeds = ",".join(f"{name}-{node}.{name}.store.svc.cluster.local:26501" for node in range(3))
    with without_kubernetes(folder) as stubbed:
        for case, found, joins in table:
            made = render(stubbed, {**SECURED, "global": {"existing": found}})
            [config] = [each for _, each in made if (each["kind"], each["metadata"]["name"]) == ("ConfigMap", name)]
            assert config["data"].get("join") == (seeds if joins else None), f"{case}: {config['data']}"

        first = reinstall() | {"hasCa": False}
        backups = {"metadata": {"name": "test-evenkeel-backup"}}
        for case, found, restore, awaits in [
            ("a first install", first, {}, False),
            ("an install that names a saved disk", first, {"disks": ["disk.jsonl.zst"]}, True),
            ("an install beside earlier backups", first | {"claims": [backups]}, {}, True),
            ("an install with the earlier CA", first | {"hasCa": True}, {}, True),
            ("an install on the earlier volumes", reinstall(0, 1, 2) | {"hasCa": True}, {}, False),
            ("an upgrade", upgrade(), {"file": "backup.jsonl.zst"}, False),
        ]:
            values = {**SECURED, "backup": {"enabled": True}, "restore": restore, "global": {"existing": found}}
            made = render(stubbed, values)
            [config] = [each for _, each in made if (each["kind"], each["metadata"]["name"]) == ("ConfigMap", name)]
            assert ("awaitRestore" in config["data"]) == awaits, f"{case}: {config['data']}"


def check_dependency(folder):
    """Another chart can depend on this one, with a condition and global values."""
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(folder, f"{scratch}/charts/evenkeel")
        dependency = {
            "name": "evenkeel",
            "version": "*",
            "condition": "evenkeel.enabled",
        }
        parent = {
            "apiVersion": "v2",
            "name": "shop",
            "version": "1.0.0",
            "dependencies": [dependency],
        }
        pathlib.Path(scratch, "Chart.yaml").write_text(yaml.safe_dump(parent))
        with helm_python.Chart.load(scratch) as chart:
            values = {"global": {"team": "store"}, "evenkeel": {"enabled": True}}
            chart.validate_schema(values)
            assert set(pods(chart, values)) == {"StatefulSet", "Deployment"}


def check_objects(folder, chart, version):
    # Validation is slow, and most objects are the same in several cases.
    distinct = {}
    for values in [*CASES.values(), {"gateway": {"embedded": True}, "ipv6": True}]:
        report = helm_python.lint(
            folder, values, strict=True, kube_version=f"v{version}.0"
        )
        bad = [message for message in report["messages"] if message["severity"] >= 2]
        assert not bad and not report["errors"], report
        chart.validate_schema(values)
        distinct |= {json.dumps(document): (path, document) for path, document in render(chart, values)}
    for path, document in distinct.values():
        validate(path, document, version)


def check_values(chart):
    for name, values in REFUSED.items():
        try:
            chart.validate_schema(values)
            chart.render(values)
        except helm_python.HelmError:
            continue
        raise AssertionError(f"{name}: the chart takes {values}")


def main():
    folder, *versions = sys.argv[1:]
    with helm_python.Chart.load(folder) as chart:
        for version in versions:
            check_objects(folder, chart, version)
        if versions:
            check_values(chart)
            check_restarts(folder, chart)
            check_names(chart)
            check_earlier_values(folder, chart)
            check_upgrades(folder, chart)
            check_pinning(folder, chart)
            check_dependency(folder)
        json.dump(
            {
                name: [document for _, document in render(chart, values)]
                for name, values in CASES.items()
            },
            sys.stdout,
        )


main()

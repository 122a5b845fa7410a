//! The Helm chart is linted, rendered and validated, and the manifests are checked.

use std::collections::BTreeMap;
use std::path::PathBuf;

use evenkeel_settings::Settings;
use serde_json::Value;

use super::tools::{answers, at_root, command, run};

/// Names a Python with `helm-python-sdk` and `kubernetes-validate`.
const PYTHON: &str = "EVENKEEL_HELM_PYTHON";
/// Names Helm 3. `helm` is Helm 4.
const HELM_3: &str = "EVENKEEL_HELM_3";
/// The oldest version that the chart supports, and the newest.
const KUBERNETES_VERSIONS: [&str; 2] = ["1.28", "1.34"];
/// How long a process takes at most to end once it is asked to stop.
const STOP_SECONDS_MAX: u64 = 20;

type Objects = BTreeMap<String, Vec<Value>>;

/// The objects of each case. They are linted and validated for these Kubernetes versions.
fn rendered(versions: &[&str]) -> Objects {
    let python = std::env::var(PYTHON).unwrap_or_else(|_| "python3".into());
    assert!(
        answers(&python, &["-c", "import helm_python, kubernetes_validate"]),
        "this test needs helm-python-sdk and kubernetes-validate: install them from PyPI, and name that Python \
         in {PYTHON}"
    );
    let script: PathBuf = at_root("tests/e2e/packaging/chart.py");
    let output = run(command(python, [script, at_root("deploy/helm/evenkeel")]).args(versions));
    let cases: Objects = serde_json::from_str(&output).unwrap();
    assert!(!cases.is_empty(), "nothing was rendered");
    cases
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, git, openssl, Helm 3 and 4, and conda-forge's etcd, kubernetes-server and kubernetes-client"]
async fn upgrades_and_rollbacks_keep_the_ca_and_the_cluster() {
    // Beside other clusters, the API server times out.
    let _machine = evenkeel_harness::whole_machine().await;
    let helm_3 =
        std::env::var(HELM_3).unwrap_or_else(|_| panic!("this test needs Helm 3: name it in {HELM_3}"));
    let script = at_root("tests/e2e/packaging/chart_releases.py");
    run(command("python3", ["-B"]).arg(script).args([env!("CARGO_BIN_EXE_evenkeel"), &helm_3, "helm"]));
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let mut found = objects.iter().filter(|o| o["kind"] == kind && o["metadata"]["name"] == name);
    match (found.next(), found.next()) {
        (Some(object), None) => object,
        _ => panic!("not just one {kind} {name}"),
    }
}

/// The configuration files of brokers and gateways.
fn settings(objects: &[Value]) -> &Value {
    &find(objects, "Secret", "test-evenkeel-settings")["stringData"]
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn the_chart_is_valid_for_supported_kubernetes_versions() {
    let cases = rendered(&KUBERNETES_VERSIONS);
    assert_eq!(cases.len(), 8);
    assert!(cases["everything"].len() > 10, "{}", cases["everything"].len());
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn processes_accept_the_charts_configuration() {
    let cases = rendered(&[]);
    for (name, objects) in &cases {
        let files = settings(objects);
        let set = find(objects, "StatefulSet", "test-evenkeel-broker");
        let brokers = &find(objects, "ConfigMap", "test-evenkeel-broker")["data"]["brokers"];
        let brokers: Vec<String> = brokers.as_str().unwrap().split(',').map(str::to_owned).collect();
        let mut broker: evenkeel_broker::Options =
            toml::from_str(files["broker.toml"].as_str().unwrap()).unwrap();
        let mut gateway: evenkeel_gateway::Options =
            toml::from_str(files["gateway.toml"].as_str().unwrap()).unwrap();
        broker.cluster.brokers.clone_from(&brokers);
        gateway.cluster.brokers.clone_from(&brokers);
        for node in 0..set["spec"]["replicas"].as_u64().unwrap() {
            broker.cluster.node_id = node;
            broker.validate().unwrap_or_else(|error| panic!("{name}: {error}"));
        }
        gateway.validate().unwrap_or_else(|error| panic!("{name}: {error}"));
        let pod = &find(objects, "Deployment", "test-evenkeel-gateway")["spec"]["template"]["spec"];
        let grace = pod["terminationGracePeriodSeconds"].as_u64().unwrap();
        let needed = gateway.network.leave_delay.as_secs() + STOP_SECONDS_MAX;
        assert!(grace > needed, "{name}: {grace} s for {needed} s");
        assert_eq!(gateway.contacts().unwrap().len(), brokers.len());
        assert_eq!(broker.network.insecure, name == "insecure");
    }
    // The variable that carries the ordinal belongs to this setting.
    assert!(evenkeel_broker::Options::DOCS.iter().any(|(key, _)| *key == "cluster.node_id"));
}

fn container(set: &Value) -> &Value {
    &set["spec"]["template"]["spec"]["containers"][0]
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn brokers_start_in_parallel_spread_and_stop_gracefully() {
    let cases = rendered(&[]);
    for (name, objects) in &cases {
        let set = find(objects, "StatefulSet", "test-evenkeel-broker");
        let pod = &set["spec"]["template"]["spec"];
        assert_eq!(set["spec"]["podManagementPolicy"], "Parallel");
        let node_id = &container(set)["env"][0];
        assert_eq!(node_id["name"], "EVENKEEL_CLUSTER_NODE_ID");
        assert_eq!(
            node_id["valueFrom"]["fieldRef"]["fieldPath"],
            "metadata.labels['apps.kubernetes.io/pod-index']"
        );
        let hook = container(set)["lifecycle"]["preStop"]["exec"]["command"].as_array().unwrap();
        assert_eq!((&hook[0], &hook[1]), (&"/evenkeel".into(), &"pre-stop".into()));
        // If no gateway reports the restart risk, the pod itself is asked.
        let variables = container(set)["env"].as_array().unwrap();
        let own = variables.iter().find(|v| v["name"] == "EVENKEEL_CLI_PRE_STOP_BROKER_MONITORING").unwrap();
        let host = "//$(POD_NAME).test-evenkeel-broker.store.svc.cluster.local:9600";
        assert!(own["value"].as_str().unwrap().ends_with(host), "{own}");
        // For the commands that the notes say to run in the pod.
        let gateway = variables.iter().find(|v| v["name"] == "EVENKEEL_GATEWAY").unwrap();
        assert_eq!(gateway["value"], "test-evenkeel-gateway.store.svc.cluster.local:26500");
        let timeouts = hook.iter().filter_map(|word| word.as_str()?.split_once("for-at-most="));
        let wait: u64 = timeouts.map(|(_, text)| humantime::parse_duration(text).unwrap().as_secs()).sum();
        let grace = pod["terminationGracePeriodSeconds"].as_u64().unwrap();
        assert!(grace > wait + STOP_SECONDS_MAX, "{grace} s for {wait} s");
        // A broker that hangs would not use that time.
        let hung = container(set)["livenessProbe"]["terminationGracePeriodSeconds"].as_u64().unwrap();
        assert!(hung > STOP_SECONDS_MAX && hung < grace, "{hung} s");
        let [zones, nodes] = &pod["topologySpreadConstraints"].as_array().unwrap()[..] else {
            panic!("{pod}")
        };
        assert_eq!(zones["topologyKey"], "topology.kubernetes.io/zone");
        assert_eq!(nodes["topologyKey"], "kubernetes.io/hostname");
        let apart = &pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let apart = apart.as_array().and_then(|terms| terms.last());
        assert_eq!(
            apart.map(|term| &term["labelSelector"]),
            (name != "open").then_some(&set["spec"]["selector"])
        );
        // Brokers that are not ready need each other to become ready.
        let headless = &find(objects, "Service", "test-evenkeel-broker")["spec"];
        assert_eq!(
            (&headless["clusterIP"], &headless["publishNotReadyAddresses"]),
            (&"None".into(), &true.into())
        );
        let budget = &find(objects, "PodDisruptionBudget", "test-evenkeel-broker")["spec"];
        // However many replicas the set has been scaled to.
        assert_eq!(budget["minAvailable"], set["spec"]["replicas"].as_u64().unwrap() - 1);
        assert_eq!(budget["selector"], set["spec"]["selector"]);
    }
}

/// Otherwise `evenkeel doctor` would find fault with a healthy cluster.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn commands_in_broker_pods_reach_the_gateways() {
    let cases = rendered(&[]);
    let installed = std::fs::read_to_string(at_root("docs/operations/kubernetes.md")).unwrap();
    for (name, objects) in &cases {
        let set = find(objects, "StatefulSet", "test-evenkeel-broker");
        let variables = container(set)["env"].as_array().unwrap();
        let variable = |name: &str| variables.iter().find(|variable| variable["name"] == name);
        // Without a variable of its own, that port is where the gateway is.
        let address = variable("EVENKEEL_MONITORING").or_else(|| variable("EVENKEEL_GATEWAY")).unwrap();
        let address = address["value"].as_str().unwrap().trim_start_matches("https://");
        let host = address.trim_start_matches("http://").split(':').next().unwrap();
        let service = find(objects, "Service", host.split('.').next().unwrap());
        let mut ports = service["spec"]["ports"].as_array().unwrap().iter();
        assert!(ports.any(|served| served["port"] == 9600), "{name}: {address}");
        // There the release is called evenkeel.
        let certified = format!("={}\n", host.strip_prefix("test-").unwrap());
        assert!(installed.contains(&certified), "{name}: no certificate is for {host}");
    }
    let policy = find(&cases["everything"], "NetworkPolicy", "test-evenkeel-gateway");
    let release =
        serde_json::json!({"app.kubernetes.io/name": "evenkeel", "app.kubernetes.io/instance": "test"});
    let rules = policy["spec"]["ingress"].as_array().unwrap();
    assert!(!rules.is_empty(), "{policy}");
    for rule in rules {
        let mut peers = rule["from"].as_array().unwrap().iter();
        assert!(peers.any(|peer| peer["podSelector"]["matchLabels"] == release), "{rule}");
    }
}

/// The image has no files, so without these a broker would not start.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn brokers_get_an_exporters_files() {
    let cases = rendered(&[]);
    let settings = settings(&cases["everything"])["broker.toml"].as_str().unwrap();
    let settings: toml::Value = toml::from_str(settings).unwrap();
    let set = find(&cases["everything"], "StatefulSet", "test-evenkeel-broker");
    let volume_of = |key: &str| {
        let named = settings["exporters"].as_array().unwrap().iter().find_map(|exporter| exporter.get(key));
        let (folder, _) = named.unwrap().as_str().unwrap().rsplit_once('/').unwrap();
        let mounts = container(set)["volumeMounts"].as_array().unwrap();
        let mount = mounts.iter().find(|mount| mount["mountPath"] == folder).unwrap();
        let volumes = set["spec"]["template"]["spec"]["volumes"].as_array().unwrap();
        volumes.iter().find(|volume| volume["name"] == mount["name"]).unwrap()
    };
    assert_eq!(volume_of("ca_file")["configMap"]["name"], "receivers");
    // A token that everybody can read is refused.
    let secret = serde_json::json!({"secretName": "credentials", "defaultMode": 0o440});
    assert_eq!(volume_of("token_file")["secret"], secret);
}

/// The metadata and spec of every pod, whatever creates it.
fn pods(objects: &[Value]) -> impl Iterator<Item = &Value> {
    objects.iter().filter_map(|object| match object["kind"].as_str()? {
        "Pod" => Some(object),
        "CronJob" => Some(&object["spec"]["jobTemplate"]["spec"]["template"]),
        _ => object["spec"].get("template"),
    })
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn values_for_all_pods_reach_each_of_them() {
    let cases = rendered(&[]);
    let mut components = Vec::new();
    for pod in pods(&cases["everything"]) {
        let (labels, spec) = (&pod["metadata"]["labels"], &pod["spec"]);
        let component = labels["app.kubernetes.io/component"].as_str().unwrap();
        assert_eq!(labels["team"], "store", "{component}");
        assert_eq!(spec["priorityClassName"], if component == "broker" { "higher" } else { "high" });
        assert_eq!(spec["securityContext"]["fsGroup"], 1000, "{component}");
        let mut variables = spec["containers"][0]["env"].as_array().unwrap().iter();
        assert!(variables.any(|variable| variable["name"] == "TZ"), "{component}");
        components.push(component);
    }
    components.sort_unstable();
    components.dedup();
    assert_eq!(
        components,
        ["backup", "bind", "broker", "gateway", "restore", "save", "scale", "shrink", "test"]
    );
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn roles_are_limited_to_the_releases_objects() {
    let cases = rendered(&[]);
    let roles: Vec<&Value> = cases["defaults"].iter().filter(|object| object["kind"] == "Role").collect();
    assert_eq!(roles.len(), 4);
    for rule in roles.iter().flat_map(|role| role["rules"].as_array().unwrap()) {
        let names = rule["resourceNames"].as_array().unwrap();
        assert!(
            !names.is_empty() && names.iter().all(|name| name.as_str().unwrap().contains("test-evenkeel-")),
            "{rule}"
        );
    }
    assert!(!cases["defaults"].iter().any(|object| object["kind"] == "ClusterRole"));
}

/// Co-located prefixes need more than `app.token` may do, but your own Secret need not have more.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn the_dry_run_has_the_file_and_token_of_the_restore() {
    let cases = rendered(&[]);
    for (case, token) in [("backups", "restore_job.token"), ("everything", "app.token")] {
        let [restore, dry_run] = ["test-evenkeel-restore", "test-evenkeel-dry-run"]
            .map(|name| container(&find(&cases[case], "CronJob", name)["spec"]["jobTemplate"]));
        assert!(restore["env"].to_string().contains(&format!("/security/{token}")), "{restore}");
        assert_eq!((&dry_run["env"], &dry_run["args"][1]), (&restore["env"], &restore["args"][1]));
        assert_eq!(dry_run["args"][2], "--dry-run");
    }
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn each_brokers_volume_can_be_saved_and_restored() {
    let cases = rendered(&[]);
    for node in 0..5 {
        let job = &find(&cases["everything"], "CronJob", &format!("test-evenkeel-save-{node}"))["spec"];
        assert_eq!(job["suspend"], true);
        let pod = &job["jobTemplate"]["spec"]["template"]["spec"];
        let named = |list: &Value, name: &str| {
            list.as_array().unwrap().iter().find(|entry| entry["name"] == name).unwrap().clone()
        };
        let claim = &named(&pod["volumes"], "data")["persistentVolumeClaim"]["claimName"];
        assert_eq!(*claim, format!("data-test-evenkeel-broker-{node}"));
        assert_eq!(named(&pod["containers"][0]["volumeMounts"], "data")["readOnly"], true);
        assert_eq!(pod["containers"][0]["args"][2], "--data-directory=/var/lib/evenkeel/broker");
        assert_eq!(pod["tolerations"][0]["key"], "dedicated");
    }
    for name in ["test-evenkeel-restore", "test-evenkeel-dry-run"] {
        let job = &find(&cases["starting over"], "CronJob", name)["spec"]["jobTemplate"];
        assert_eq!(
            container(job)["args"].as_array().unwrap()[2..5],
            [
                "--prefer=/backup/",
                "--survivors=/backup/disk-1.jsonl.zst",
                "--survivors=/backup/disk-2.jsonl.zst"
            ]
        );
    }
}

/// Istio's ambient mode reaches every port of a pod through port 15008.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn network_policies_admit_the_ambient_tunnel() {
    for (name, objects) in rendered(&[]) {
        let policies = objects.iter().filter(|object| object["kind"] == "NetworkPolicy");
        for rule in policies.flat_map(|policy| policy["spec"]["ingress"].as_array().unwrap()) {
            let ports = rule["ports"].as_array().unwrap();
            let has_tunnel = ports.iter().any(|port| port["port"] == 15008);
            // Open metrics must not open the other ports to the whole mesh.
            let is_open_monitoring = ports[0]["port"] == "monitoring" && rule["from"].is_null();
            assert_eq!(has_tunnel, !is_open_monitoring, "{name}: {rule}");
        }
    }
}

/// A service mesh would take the ports' names for plain text.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn ports_with_tls_declare_it() {
    for (name, objects) in rendered(&[]) {
        let has_tls = settings(&objects)["broker.toml"].as_str().unwrap().contains("[tls]");
        let services = objects.iter().filter(|object| object["kind"] == "Service");
        for port in services.flat_map(|service| service["spec"]["ports"].as_array().unwrap()) {
            let protocol = if port["name"] == "grpc" { "tls" } else { "https" };
            assert_eq!(port["appProtocol"].as_str(), has_tls.then_some(protocol), "{name}: {port}");
        }
    }
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn a_follower_replaces_the_schedule_and_shares_its_node_with_restores() {
    let objects = &rendered(&[])["following"];
    let follower = find(objects, "Deployment", "test-evenkeel-backup");
    assert_eq!(container(follower)["args"].as_array().unwrap()[3..], ["--follow", "--every=30s"]);
    assert_eq!(follower["spec"]["strategy"]["type"], "Recreate");
    assert!(follower["spec"]["template"]["spec"]["volumes"].to_string().contains("restore_job.token"));
    let mut components = pods(objects).map(|pod| &pod["metadata"]["labels"]["app.kubernetes.io/component"]);
    assert!(!components.any(|component| component == "backup" || component == "bind"));
    for name in ["test-evenkeel-restore", "test-evenkeel-dry-run"] {
        let job = &find(objects, "CronJob", name)["spec"]["jobTemplate"];
        assert_eq!(container(job)["args"][2], "--until=2027-01-05T14:03:00Z");
        let affinity = &job["spec"]["template"]["spec"]["affinity"]["podAffinity"];
        let term = &affinity["requiredDuringSchedulingIgnoredDuringExecution"][0];
        assert_eq!(term["labelSelector"], follower["spec"]["selector"]);
    }
}

/// The chart's volume is the only place where a broker can write.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn the_sample_exporter_keeps_its_files_on_the_volume() {
    let cases = rendered(&[]);
    let file = settings(&cases["example"])["broker.toml"].as_str().unwrap();
    let broker: evenkeel_broker::Options = toml::from_str(file).unwrap();
    let [exporter] = &broker.exporters[..] else { panic!("{file}") };
    assert_eq!((exporter.directory.as_str(), exporter.files_max), ("/var/lib/evenkeel/exports", 0));
}

/// More people may read ConfigMaps than Secrets.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn an_exporters_password_is_in_a_secret() {
    let cases = rendered(&[]);
    let holds = |object: &&Value| object.to_string().contains("password@");
    let kinds: Vec<&Value> = cases["everything"].iter().filter(holds).map(|object| &object["kind"]).collect();
    assert_eq!(kinds, ["Secret"]);
}

/// Anybody who fills its connections keeps probes out, and then healthy processes are restarted.
#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn the_monitoring_port_is_cluster_internal() {
    let cases = rendered(&[]);
    let monitors =
        |spec: &&Value| spec["ports"].as_array().unwrap().iter().any(|port| port["name"] == "monitoring");
    for (name, objects) in &cases {
        let services = objects.iter().filter(|object| object["kind"] == "Service");
        let monitoring: Vec<&Value> = services.map(|service| &service["spec"]).filter(monitors).collect();
        assert_eq!(monitoring.len(), 2, "{name}: one of the brokers and one of the gateways");
        for spec in monitoring {
            assert!(matches!(spec["type"].as_str(), None | Some("ClusterIP")), "{name}: {spec}");
        }
    }
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn pods_are_restricted_read_only_and_probed() {
    let cases = rendered(&[]);
    for objects in cases.values() {
        for pod in pods(objects).map(|pod| &pod["spec"]) {
            assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
            for container in ["containers", "initContainers"].iter().filter_map(|kind| pod[kind].get(0)) {
                let security = &container["securityContext"];
                assert_eq!(security["readOnlyRootFilesystem"], true);
                assert_eq!(security["allowPrivilegeEscalation"], false);
                assert_eq!(security["capabilities"]["drop"], serde_json::json!(["ALL"]));
                assert_eq!(security["seccompProfile"]["type"], "RuntimeDefault");
            }
        }
        for (kind, name) in [("StatefulSet", "test-evenkeel-broker"), ("Deployment", "test-evenkeel-gateway")]
        {
            let set = find(objects, kind, name);
            for group in ["startup", "readiness", "liveness"] {
                let probe = &container(set)[format!("{group}Probe")]["httpGet"];
                assert_eq!(probe["path"], format!("/actuator/health/{group}"));
            }
        }
    }
}

#[test]
#[ignore = "needs helm-python-sdk and kubernetes-validate from PyPI"]
fn rules_and_dashboard_match_the_repository() {
    let cases = rendered(&[]);
    let objects = &cases["everything"];
    for (name, wanted) in [("alerts", 10), ("recording", 3)] {
        let text = std::fs::read_to_string(at_root(&format!("dashboards/rules/{name}.yml"))).unwrap();
        let rules = text.lines().filter(|line| line.trim_start().starts_with("expr:")).count();
        let groups = &find(objects, "PrometheusRule", &format!("test-evenkeel-{name}"))["spec"]["groups"];
        let rendered: usize =
            groups.as_array().unwrap().iter().map(|group| group["rules"].as_array().unwrap().len()).sum();
        assert_eq!(rendered, rules, "{name}");
        assert!(rendered >= wanted, "{name}: {rendered}");
    }
    let alerts = &find(objects, "PrometheusRule", "test-evenkeel-alerts")["spec"]["groups"][0]["rules"];
    for alert in alerts.as_array().unwrap() {
        let page = alert["alert"].as_str().unwrap();
        let page = format!("https://wiki.example.com/evenkeel/docs/runbooks/{page}.md");
        assert_eq!(alert["annotations"]["runbook_url"], page);
    }
    let dashboard = &find(objects, "ConfigMap", "test-evenkeel-dashboard")["data"]["evenkeel.json"];
    let file = std::fs::read_to_string(at_root("dashboards/evenkeel.json")).unwrap();
    assert_eq!(dashboard.as_str(), Some(file.as_str()));
}

/// Flux leaves symbolic links out, so the chart has copies. `UPDATE_GOLDEN=1` renews them.
#[test]
fn the_charts_copies_are_current() {
    for (copy, original) in [
        ("defaults.yaml", "deploy/helm/evenkeel/values.yaml"),
        ("dashboards/evenkeel.json", "dashboards/evenkeel.json"),
        ("rules/alerts.yml", "dashboards/rules/alerts.yml"),
        ("rules/recording.yml", "dashboards/rules/recording.yml"),
    ] {
        let (copy, content) =
            (at_root("deploy/helm/evenkeel").join(copy), std::fs::read(at_root(original)).unwrap());
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&copy, &content).unwrap();
        }
        assert!(
            !copy.is_symlink() && std::fs::read(&copy).unwrap() == content,
            "run: cp {original} {}",
            copy.display()
        );
    }
}

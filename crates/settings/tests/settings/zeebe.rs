//! Converting Zeebe's settings.

use evenkeel_settings::zeebe::{Conversion, Server, convert};
use toml::{Table, toml};

fn converted(text: &str, env: &[(&str, &str)]) -> Conversion {
    let env: Vec<_> = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let conversion = convert(text, &env, Server::Broker).unwrap();
    assert_eq!(conversion.to_toml().parse::<Table>().unwrap(), conversion.settings);
    conversion
}

#[test]
fn yaml_variables_and_newer_names_give_the_same_settings() {
    let yaml = "
zeebe.broker:
  cluster:
    clusterSize: 2
    partitionsCount: 1
    replication-factor: '2'
    initialContactPoints: [zeebe-1.zeebe:26502, zeebe-0.zeebe:26502]
    electionTimeout: 3000
    raft: { enablePriorityElection: True }
  experimental:
    partitioning:
      scheme: FIXED
      fixed:
        - { partitionId: 1, nodes: [{ nodeId: 1, priority: 9 }, { nodeId: 0 }] }
";
    let variables = "
export CAMUNDA_CLUSTER_SIZE=2
CAMUNDA_CLUSTER_PARTITIONCOUNT=1
ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT=7
ZEEBE_BROKER_CLUSTER_REPLICATIONFACTOR=2
ZEEBE_BROKER_CLUSTER_INITIALCONTACTPOINTS=\"zeebe-0.zeebe:26502, zeebe-1.zeebe:26502\"
camunda.cluster.raft.election-timeout=PT3S
CAMUNDA_CLUSTER_RAFT_PRIORITYELECTIONENABLED=true
CAMUNDA_CLUSTER_PARTITIONING_SCHEME=fixed
CAMUNDA_CLUSTER_PARTITIONING_FIXED_0_NODES_1_NODEID=0
CAMUNDA_CLUSTER_PARTITIONING_FIXED_0_NODES_0_NODEID=1
CAMUNDA_CLUSTER_PARTITIONING_FIXED_0_NODES_0_PRIORITY=9
ZEEBE_BROKER_EXPERIMENTAL_PARTITIONING_FIXED_0_NODES_2_NODEID=2
";
    let expected = toml! {
        [cluster]
        brokers = ["0=zeebe-0.zeebe:26501", "1=zeebe-1.zeebe:26501"]
        partitions = 1
        replication_factor = 2
        [gateway]
        enable = true
        [raft]
        heartbeat_interval = "250ms"
        lease = "3000ms"
        priority_election = true
        [partitioning]
        scheme = "fixed"
        fixed = [{ partition_id = 1, nodes = ["1=9", "0=1"] }]
    };
    for text in [yaml, variables] {
        let conversion = converted(text, &[]);
        assert_eq!((conversion.settings, conversion.left_out), (expected.clone(), Vec::new()));
    }
}

#[test]
fn variables_override_the_file_and_fill_its_placeholders() {
    let yaml = "zeebe.broker.cluster:\n  nodeId: 0\n  clusterName: eu-${NAME}-${STAGE:prod}\n  clusterSize: ${SIZE:2}\n";
    let env = [("ZEEBE_BROKER_CLUSTER_NODEID", "1"), ("NAME", "orders"), ("ZEEBE_SERVICE_HOST", "a")];
    let conversion = converted(yaml, &env);
    let expected = toml! {
        [cluster]
        id = "eu-orders-prod"
        node_id = 1
        brokers = ["0=broker-0:26501", "1=broker-1:26501"]
        partitions = 1
        replication_factor = 1
        [gateway]
        enable = true
    };
    assert_eq!((&conversion.settings, conversion.left_out.len()), (&expected, 0));
    assert!(conversion.to_toml().contains("# Check: brokers without a contact point"));
}

#[test]
fn placeholders_are_read_as_spring_reads_them_and_defaults_are_to_be_checked() {
    let env = [("SEVEN", "7"), ("SHOP_OVERRIDDEN", "8")];
    for (value, expected, defaulted) in [
        ("${shop.partitionCount:1}", Some(6), None),
        ("${shop.partition-count:1}", Some(6), None),
        ("${shop.overridden:1}", Some(8), None),
        ("${shop.indirect}", Some(7), None),
        ("${SEVEN:1}", Some(7), None),
        ("${COUNT:2}", Some(2), Some("COUNT")),
        ("${COUNT:${shop.partitionCount}}", Some(6), Some("COUNT")),
        ("${COUNT:}", Some(1), Some("COUNT")),
        ("${shop.cycle:1}", None, None),
        ("${${SEVEN}:1}", None, None),
    ] {
        let yaml = format!(
            "count: 9\nshop: {{ partitionCount: 6, overridden: 5, indirect: '${{SEVEN}}', cycle: '${{shop.cycle}}' }}\n\
             zeebe.broker.cluster: {{ nodeId: 0, partitionsCount: '{value}' }}"
        );
        let conversion = converted(&yaml, &env);
        let partitions = conversion.settings["cluster"].get("partitions").and_then(toml::Value::as_integer);
        let text = conversion.to_toml();
        let named = text.split_once("# Check: cluster.partitions rests on the default of ${");
        let named = named.and_then(|(_, rest)| rest.split('}').next());
        assert_eq!((partitions, named), (expected, defaulted), "{value}: {text}");
    }
    let overridden =
        converted("zeebe.broker.cluster.nodeId: ${ID:0}", &[("ZEEBE_BROKER_CLUSTER_NODEID", "0")]);
    assert!(!overridden.to_toml().contains("rests on"), "{overridden:?}");
}

#[test]
fn what_is_left_out_is_listed_without_its_value() {
    let yaml = r#"
zeebe:
  gateway.cluster.initialContactPoints: s3cret
  broker:
    "a\nb = 1": s3cret
    cluster: { nodeId: s3cret, clusterName: "${s3cret}", raft.flush.enabled: false }
    experimental.partitioning.scheme: ZONE_AWARE
---
spring.config.activate.on-profile: s3cret
zeebe.broker.cluster.partitionsCount: 5
"#;
    let conversion = converted(yaml, &[]);
    let text = conversion.to_toml();
    assert!(conversion.settings.is_empty() && !text.contains("s3cret"), "{text}");
    for expected in [
        "initialContactPoints: it is a gateway's",
        "zeebe.broker.a b = 1: no counterpart",
        "nodeId: expected a whole number",
        "clusterName: its placeholder",
        "flush.enabled: every write is flushed",
        "scheme: expected ROUND_ROBIN or FIXED",
        "partitionsCount: its document applies only",
    ] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
}

#[test]
fn a_gateway_gets_only_its_brokers() {
    let text = "ZEEBE_GATEWAY_CLUSTER_INITIALCONTACTPOINTS=a:26502,b:7\nZEEBE_BROKER_CLUSTER_NODEID=1";
    let conversion = convert(text, &[], Server::Gateway).unwrap();
    assert_eq!(conversion.settings, toml! { cluster.brokers = ["0=a:26501", "1=b:7"] });
    assert_eq!(
        conversion.left_out,
        [("ZEEBE_BROKER_CLUSTER_NODEID".to_owned(), "it is a broker's".to_owned())]
    );
}

#[test]
fn a_gateways_single_contact_point_counts_unless_it_has_a_list() {
    let single = "zeebe.gateway.cluster.contactPoint: a:26502\n";
    for (list, expected) in
        [("", "0=a:26501"), ("zeebe.gateway.cluster.initialContactPoints: [b]\n", "0=b:26501")]
    {
        let conversion = convert(&format!("{list}{single}"), &[], Server::Gateway).unwrap();
        assert_eq!(conversion.settings["cluster"]["brokers"], vec![expected].into());
        assert_eq!(conversion.left_out.is_empty(), list.is_empty());
    }
}

#[test]
fn the_defaults_of_rebalances_go_to_the_gateway() {
    let yaml = "
camunda.cluster.raft.rebalance:
  replication-lag-threshold: 8MB
  replication-timeout: 20s
  max-transfer-attempts: 5
";
    let env = [("CAMUNDA_CLUSTER_RAFT_REBALANCE_LEADERWAITTIMEOUT".to_owned(), "PT2M".to_owned())];
    let expected = toml! {
        replication_lag_bytes_max = 8_388_608
        replication_timeout = "20000ms"
        transfer_attempts_max = 5
        leader_wait_timeout = "120000ms"
    };
    let gateway = convert(yaml, &env, Server::Gateway).unwrap();
    assert_eq!((gateway.settings["rebalance"].as_table(), gateway.left_out.len()), (Some(&expected), 0));
    for (more, needs_a_gateway) in [("", false), ("zeebe.broker.gateway.enable: false", true)] {
        let broker = convert(&format!("{yaml}{more}"), &env, Server::Broker).unwrap();
        assert_eq!(broker.settings["gateway"]["rebalance"].as_table(), Some(&expected));
        assert_eq!(broker.to_toml().contains("needs gateway.enable"), needs_a_gateway);
    }
}

#[test]
fn sizes_are_read_as_spring_reads_them() {
    let table = [
        ("4096", Some(4_096)),
        ("0B", Some(0)),
        ("512kb", Some(512 << 10)),
        ("2 GB", Some(2 << 30)),
        ("-1MB", None),
        ("1.5MB", None),
        ("MB", None),
        ("99999999999TB", None),
    ];
    for (text, bytes) in table {
        let line = format!("CAMUNDA_CLUSTER_RAFT_REBALANCE_REPLICATIONLAGTHRESHOLD={text}");
        let conversion = convert(&line, &[], Server::Gateway).unwrap();
        let section = conversion.settings.get("rebalance");
        assert_eq!(section.and_then(|keys| keys["replication_lag_bytes_max"].as_integer()), bytes, "{text}");
        assert_eq!(conversion.to_toml().contains("expected a size such as 8MB"), bytes.is_none(), "{text}");
    }
}

#[test]
fn ports_addresses_free_space_and_tls_are_converted() {
    let yaml = "
zeebe.broker:
  gateway: { network.port: 7000, security.enabled: true }
  network: { advertisedHost: a.example.net, security.enabled: false }
  data.disk.freeSpace.processing: 1GB
";
    let env = [
        ("CAMUNDA_API_GRPC_PORT", "7000"),
        ("CAMUNDA_API_GRPC_SSL_ENABLED", "true"),
        ("CAMUNDA_CLUSTER_NETWORK_ADVERTISEDHOST", "a.example.net"),
        ("CAMUNDA_DATA_PRIMARYSTORAGE_DISK_FREESPACE_PROCESSING", "1GB"),
    ];
    for Conversion { settings, left_out, .. } in [converted(yaml, &[]), converted("", &env)] {
        assert_eq!(left_out, []);
        assert_eq!(settings["gateway"]["port"].as_integer(), Some(7000));
        assert_eq!(settings["network"]["advertised_address"].as_str(), Some("a.example.net"));
        assert_eq!(settings["data"]["free_bytes_min"].as_integer(), Some(1 << 30));
        assert_eq!(settings["tls"]["key_file"].as_str(), Some("/etc/evenkeel/broker.key"));
    }
    let plain = "zeebe.gateway: { network.port: 7000, security.enabled: false }";
    assert_eq!(convert(plain, &[], Server::Gateway).unwrap().settings, toml! { network.port = 7000 });
}

#[test]
fn what_a_shell_would_expand_is_no_value() {
    for text in ["$(hostname)", "eu-$NAME"] {
        let script = format!("export ZEEBE_BROKER_CLUSTER_CLUSTERNAME={text} ZEEBE_BROKER_CLUSTER_NODEID=0");
        let written = converted(&script, &[]).to_toml();
        assert!(!written.contains(text) && written.contains("placeholder cannot be resolved"), "{written}");
    }
}

#[test]
fn null_is_not_set() {
    let older = "zeebe.broker.cluster: { clusterName: shop, partitionsCount: 3 }\n";
    for null in ["null", "~", "", "''"] {
        let newer =
            format!("camunda.cluster:\n  name: {null}\n  size: {null}\n  initial-contact-points: {null}\n");
        assert_eq!(converted(&format!("{older}{newer}"), &[]), converted(older, &[]), "{null}");
        let unset = converted(&format!("{older}---\nzeebe.broker.cluster.cluster-name: {null}"), &[]);
        assert_eq!(
            unset.settings["cluster"],
            toml! { partitions = 3 replication_factor = 1 }.into(),
            "{null}"
        );
    }
}

#[test]
fn nothing_stands_in_for_an_unreadable_value() {
    for (in_file, variable, expected) in [
        ("three", None, None),
        ("${FACTOR}", None, None),
        ("1", Some("three"), None),
        ("three", Some("3"), Some(3)),
    ] {
        let yaml = format!("zeebe.broker.cluster:\n  clusterSize: 3\n  replicationFactor: {in_file}");
        let env = variable.map(|value| ("ZEEBE_BROKER_CLUSTER_REPLICATIONFACTOR", value));
        let conversion = converted(&yaml, env.as_slice());
        let text = conversion.to_toml();
        let factor = conversion.settings["cluster"].get("replication_factor");
        assert_eq!(factor.and_then(toml::Value::as_integer), expected, "{text}");
        assert_eq!(text.contains("set cluster.replication_factor yourself"), expected.is_none(), "{text}");
        assert!(!text.contains("replication_factor = 1"), "{text}");
    }
}

fn config_map(application: &str) -> String {
    let application = application.replace('\n', "\n    ");
    format!(
        "---\nkind: ConfigMap\napiVersion: v1\ndata:\n  application.yaml: |\n    {application}\n  startup.sh: exit\n"
    )
}

#[test]
fn manifests_give_the_settings_of_the_servers_config_map() {
    let broker = "zeebe:\n  broker.cluster.partitionsCount: '6'";
    let gateway = "zeebe.gateway.network.port: 7000";
    let manifests = [broker, "camunda.operate.database: opensearch", gateway].map(config_map).concat();
    let list = format!(r#"{{"apiVersion": "v1", "items": [{{"data": {{"application.yml": {broker:?}}}}}]}}"#);
    for text in [&manifests, &list] {
        let conversion = converted(text, &[]);
        assert_eq!(conversion.settings["cluster"]["partitions"].as_integer(), Some(6), "{text}");
        assert_eq!(conversion.left_out, []);
        assert!(conversion.to_toml().contains("# Check: the pods' variables override"), "{text}");
    }
    assert_eq!(convert(&manifests, &[], Server::Gateway).unwrap().settings, toml! { network.port = 7000 });
}

#[test]
fn another_file_is_refused_as_what_it_seems_to_be() {
    let broker = config_map("zeebe.broker.cluster.clusterSize: 3");
    for (text, expected) in [
        ("zeebe:\n  clusterSize: '3'", "line 2: it seems to be the values of Camunda's Helm chart"),
        ("orchestration.partitionCount: '6'", "helm get manifest"),
        ("zeebeGateway:\n  replicas: 2", "Helm chart"),
        ("services:\n  db:\n    image: postgres", "a Compose file, but no service"),
        ("apiVersion: apps/v1\nkind: StatefulSet", "no ConfigMap in it"),
        (broker.repeat(2).as_str(), "a second ConfigMap"),
        (config_map("a: 1\nb: 'open").as_str(), "in application.yaml, line 2: not valid YAML"),
    ] {
        let error = convert(text, &[], Server::Broker).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(!converted("listen-client-urls: http://localhost:2379", &[]).has_zeebes_settings());
    assert!(converted("global.n: &n 2\nzeebe.broker.threads.cpuThreadCount: *n", &[]).has_zeebes_settings());
}

#[test]
fn a_later_source_replaces_a_whole_list() {
    let yaml = "zeebe.broker.cluster.initialContactPoints: [a, b, c]\n---\nzeebe.broker.cluster.initialContactPoints: [x, y]";
    let brokers = |env| converted(yaml, env).settings["cluster"]["brokers"].clone();
    assert_eq!(brokers(&[]), vec!["0=x:26501", "1=y:26501"].into());
    assert_eq!(brokers(&[("ZEEBE_BROKER_CLUSTER_INITIALCONTACTPOINTS_0_", "z")]), vec!["0=z:26501"].into());
}

#[test]
fn overrides_that_were_not_read_are_to_be_checked() {
    for more in ["spring.config.import=file:tuning.yaml", "#---\nspring.config.activate.on-profile=prod"] {
        let text = converted(&format!("zeebe.broker.cluster.partitionsCount=3\n{more}"), &[]).to_toml();
        assert!(text.contains("partitions = 3") && text.contains("# Check: Spring's profiles"), "{text}");
    }
}

#[test]
fn a_shells_default_is_not_taken_for_springs() {
    let text = converted("ZEEBE_BROKER_CLUSTER_CLUSTERNAME=${NAME:-prod}", &[]).to_toml();
    assert!(text.contains("placeholder cannot be resolved"), "{text}");
}

#[test]
fn a_script_is_refused_at_its_first_command() {
    let error = convert("#!/bin/sh\nset -a\nZEEBE_BROKER_CLUSTER_NODEID=3", &[], Server::Broker).unwrap_err();
    assert_eq!(error.to_string(), "line 2: expected NAME=VALUE");
}

#[test]
fn the_newer_name_of_tls_between_brokers_counts() {
    let conversion = converted("", &[("CAMUNDA_SECURITY_TRANSPORTLAYERSECURITY_CLUSTER_ENABLED", "true")]);
    assert!(conversion.settings.contains_key("tls"));
}

#[test]
fn scripts_and_properties_give_all_of_their_settings() {
    let variables = ["ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT=6", "ZEEBE_BROKER_CLUSTER_REPLICATIONFACTOR=3"];
    for text in [
        format!("export {}", variables.join(" ")),
        format!("export {}", variables.join(" \\\n  ")),
        format!("ENV {}", variables.join(" \\\n    ")),
        variables.join(" "),
        "zeebe.broker.cluster.partitionsCount=6\nzeebe.broker.cluster.replicationFactor: 3".to_owned(),
        "zeebe.broker.cluster.partitionsCount: 6\nzeebe.broker.cluster.replicationFactor=3".to_owned(),
        "zeebe.broker.cluster.partitionsCount:6\nzeebe.broker.cluster.replicationFactor:3".to_owned(),
    ] {
        let conversion = converted(&text, &[]);
        assert_eq!(
            conversion.settings["cluster"],
            toml! { partitions = 6 replication_factor = 3 }.into(),
            "{text}"
        );
        assert_eq!(conversion.left_out, [], "{text}");
    }
}

#[test]
fn an_invisible_character_that_spoils_a_value_is_named() {
    let conversion = converted("zeebe.broker.cluster.partitionsCount: 6\u{200b}", &[]);
    assert!(conversion.left_out[0].1.contains("U+200B"), "{conversion:?}");
}

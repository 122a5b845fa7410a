//! Converting the settings of Zeebe's service in a Compose file.

use evenkeel_settings::zeebe::{Conversion, Server, convert};
use toml::toml;

fn converted(text: &str, env: &[(&str, &str)]) -> Conversion {
    let env: Vec<_> = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    convert(text, &env, Server::Broker).unwrap()
}

/// A file in which Zeebe's service has these lines, beside a program that is its client.
fn with_service(lines: &str) -> String {
    format!(
        "services:\n  worker:\n    image: example/zeebe-worker\n    environment: [ZEEBE_BROKER_CONTACTPOINT=engine:26500]\n  \
         engine.local:\n    image: camunda/zeebe:8.7.0\n    {}\n",
        lines.replace('\n', "\n    ")
    )
}

fn partitions(conversion: &Conversion) -> Option<i64> {
    conversion.settings["cluster"].get("partitions").and_then(toml::Value::as_integer)
}

#[test]
fn a_services_variables_give_the_same_as_lines() {
    let expected = converted("ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT=6", &[]);
    for lines in [
        "environment:\n  - ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT=6",
        "environment:\n  ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT: \"6\"",
        "environment:\n  <<: { zeebe.broker.cluster.partitionsCount: 6 }\nvolumes: [zeebe:/usr/local/zeebe/data]",
        "command: ['--zeebe.broker.cluster.partitionsCount=6']\nenvironment: [ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT=2]",
        "entrypoint: sh -c 'bin/broker --verbose --zeebe.broker.cluster.partitionsCount=6'",
    ] {
        assert_eq!(converted(&with_service(lines), &[]), expected, "{lines}");
    }
}

#[test]
fn javas_options_override_variables() {
    let lines = "environment:\n  JAVA_TOOL_OPTIONS: -Xmx1g -Dzeebe.broker.cluster.partitionsCount=6\n  \
                 ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT: 2";
    assert_eq!(partitions(&converted(&with_service(lines), &[])), Some(6));
}

#[test]
fn camundas_other_programs_are_not_the_broker() {
    for other in [
        "{ image: camunda/camunda, entrypoint: [chown, '1001', /data], volumes: ['data:/data'] }",
        "{ image: camunda/camunda, environment: [SPRING_PROFILES_ACTIVE=operate, CAMUNDA_CLUSTER_NAME=prod] }",
        "{ image: 'camunda/tasklist:8.8', environment: [CAMUNDA_CLUSTER_NAME=prod] }",
    ] {
        let text = format!(
            "
services:
  first: {other}
  orchestration:
    image: camunda/camunda
    environment: ['SPRING_PROFILES_ACTIVE=broker,operate']
    configs: [{{ source: own, target: /usr/local/camunda/config/application.yaml }}]
configs:
  own: {{ content: 'camunda.cluster.partition-count: 6' }}
"
        );
        assert_eq!(partitions(&converted(&text, &[])), Some(6), "{other}");
    }
}

#[test]
fn a_service_without_variables_has_zeebes_defaults() {
    let conversion = converted(&with_service("ports: ['26500:26500']"), &[]);
    assert_eq!(conversion.settings["cluster"], toml! { partitions = 1 replication_factor = 1 }.into());
}

#[test]
fn a_cluster_gives_its_gateway_or_its_first_broker() {
    let text = "
services:
  front:
    image: camunda/zeebe
    environment: [ZEEBE_STANDALONE_GATEWAY=true, 'ZEEBE_GATEWAY_CLUSTER_CONTACTPOINT=a:26502']
  a:
    build: .
    environment: &shared { ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT: 4, ZEEBE_BROKER_CLUSTER_NODEID: 0 }
  b:
    environment: { <<: *shared, ZEEBE_BROKER_CLUSTER_NODEID: 1 }
";
    let broker = converted(text, &[]);
    assert_eq!(
        broker.settings["cluster"],
        toml! { node_id = 0 partitions = 4 replication_factor = 1 }.into()
    );
    let check =
        "# Check: this is the service a; to convert b, set their values of ZEEBE_BROKER_CLUSTER_NODEID for";
    assert!(broker.to_toml().contains(check), "{}", broker.to_toml());
    let second = converted(text, &[("ZEEBE_BROKER_CLUSTER_NODEID", "1")]);
    assert_eq!(second.settings["cluster"]["node_id"].as_integer(), Some(1));
    assert_eq!(
        convert(text, &[], Server::Gateway).unwrap().settings,
        toml! { cluster.brokers = ["0=a:26501"] }
    );
}

#[test]
fn a_host_to_listen_on_names_its_counterpart() {
    for (name, server) in [
        ("ZEEBE_BROKER_NETWORK_HOST", Server::Broker),
        ("ZEEBE_BROKER_GATEWAY_NETWORK_HOST", Server::Broker),
        ("ZEEBE_GATEWAY_NETWORK_HOST", Server::Gateway),
    ] {
        let conversion = convert(&format!("{name}=0.0.0.0"), &[], server).unwrap();
        assert!(conversion.left_out[0].1.starts_with("set network.host"), "{conversion:?}");
    }
}

#[test]
fn placeholders_are_read_as_compose_reads_them() {
    for (value, expected, is_default) in [
        ("=$SIX", Some(6), false),
        ("=${SIX:-3}", Some(6), false),
        ("=${SIX:?needed}", Some(6), false),
        ("=${UNSET:-3}", Some(3), true),
        ("=${EMPTY:-${SIX}}", Some(6), true),
        ("=1${EMPTY-3}", Some(1), false),
        ("=$${OWN}", Some(5), false),
        ("=${OWN}", None, false),
        ("=${SIX:+3}", None, false),
        ("", None, false),
    ] {
        let lines = format!("environment:\n  - OWN=5\n  - ZEEBE_BROKER_CLUSTER_PARTITIONSCOUNT{value}");
        let conversion = converted(&with_service(&lines), &[("SIX", "6"), ("EMPTY", "")]);
        let text = conversion.to_toml();
        assert_eq!(partitions(&conversion), expected, "{value}: {text}");
        assert_eq!(text.contains("cluster.partitions rests on the default"), is_default, "{value}: {text}");
        assert_eq!(text.contains("set cluster.partitions yourself"), expected.is_none(), "{value}: {text}");
    }
}

#[test]
fn variables_override_an_application_yaml_inside_the_file() {
    let service = with_service(
        "environment: [ZEEBE_BROKER_CLUSTER_NODEID=2]\nconfigs:\n  - { source: own, target: /config/application.yaml }",
    );
    let content =
        "configs:\n  own:\n    content: |\n      zeebe.broker.cluster: { nodeId: 1, partitionsCount: 6 }\n";
    let conversion = converted(&format!("{service}{content}"), &[]);
    let expected = toml! { node_id = 2 partitions = 6 replication_factor = 1 };
    assert_eq!(conversion.settings["cluster"], expected.into());
    assert!(!conversion.to_toml().contains("not read"), "{}", conversion.to_toml());
}

#[test]
fn other_files_of_the_service_are_to_be_checked() {
    for (lines, expected) in [
        ("env_file: .env", "env_file and extends were not read"),
        ("extends: { service: base }", "env_file and extends were not read"),
        ("volumes: ['./zeebe.yaml:/usr/local/zeebe/config/application.yaml']", "mounts was not read"),
    ] {
        let text = converted(&with_service(lines), &[]).to_toml();
        assert!(text.contains(expected), "{lines}: {text}");
    }
}

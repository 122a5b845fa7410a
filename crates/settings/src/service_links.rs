//! Recognises the variables that Kubernetes sets for each Service in a pod's namespace.
//!
//! A Service called `evenkeel-cluster` yields `EVENKEEL_CLUSTER_PORT=tcp://…`, which looks like a setting.

/// Whether the variable describes a Service.
pub(crate) fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_protocol =
        |word: &str| ["tcp", "udp", "sctp"].iter().any(|known| known.eq_ignore_ascii_case(word));
    let is_port =
        |words: &[&str]| words[0] == "PORT" && words[1].parse::<u16>().is_ok() && is_protocol(words[2]);
    name.ends_with("_SERVICE_HOST")
        || words.windows(2).any(|pair| pair == ["SERVICE", "PORT"])
        || words.windows(3).any(is_port)
        || name.ends_with("_PORT") && value.split_once("://").is_some_and(|(scheme, _)| is_protocol(scheme))
}

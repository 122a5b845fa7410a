//! Finds Zeebe's settings in a file, or says what else the file seems to be.

use evenkeel_input::{LineError, Property, has_line_properties, line_properties, yaml_properties};

use super::Server;
use super::names::{counterpart, is_of_a_server};

/// Sections in the values of Camunda's Helm chart.
const HELM_SECTIONS: [&str; 6] =
    ["global", "zeebe", "zeebeGateway", "zeebe-gateway", "orchestration", "camunda-platform"];
/// Values are refused, because what they leave out depends on the chart's version.
const HELM: &str = "it seems to be the values of Camunda's Helm chart; convert what the chart makes of them, with \
                    `helm get manifest RELEASE | evenkeel config convert -`";
const COMPOSE: &str =
    "it seems to be a Compose file; pass the variables of Zeebe's service as NAME=VALUE lines";

/// The settings in `text`, and whether they are from a ConfigMap in it.
pub(super) fn properties(text: &str, server: Server) -> Result<(Vec<Property>, bool), LineError> {
    let found = if has_line_properties(text) { line_properties(text)? } else { yaml_properties(text)? };
    if let Some(manifest) = found.iter().find(|property| property.name == "apiVersion") {
        return Ok((in_config_map(&found, manifest.line, server)?, true));
    }
    let section = |names: &[&str]| {
        found.iter().find(|found| names.contains(&found.name.split('.').next().unwrap_or_default()))
    };
    let has_own = found.iter().any(|found| is_of_a_server(&found.name));
    match section(&HELM_SECTIONS).zip(Some(HELM)).or(section(&["services"]).zip(Some(COMPOSE))) {
        Some((sign, problem)) if !has_own => Err(LineError { line: sign.line, problem: problem.into() }),
        _ => Ok((found, false)),
    }
}

/// The one `application.yaml` in Kubernetes manifests that has settings of `server`. Camunda's other programs have
/// such a file too.
fn in_config_map(manifests: &[Property], line: usize, server: Server) -> Result<Vec<Property>, LineError> {
    let mut chosen = None;
    for Property { name, value, line, .. } in manifests {
        if !name.ends_with("data.application.yaml") && !name.ends_with("data.application.yml") {
            continue;
        }
        let refused = |problem| LineError { line: *line, problem };
        let file =
            yaml_properties(value).map_err(|error| refused(format!("in application.yaml, {error}")))?;
        if file.iter().any(|found| counterpart(&found.name, server).is_some())
            && chosen.replace(file).is_some()
        {
            let remedy = "pass only the one in use, from `kubectl get configmap NAME -o yaml`";
            return Err(refused(format!("a second ConfigMap has this server's settings; {remedy}")));
        }
    }
    let problem = "it is a Kubernetes manifest, but no ConfigMap in it has an application.yaml with this server's \
                   settings, or none of those has a counterpart; check --for, or pass the pod's variables as NAME=VALUE lines";
    chosen.ok_or_else(|| LineError { line, problem: problem.into() })
}

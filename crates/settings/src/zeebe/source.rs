//! Finds Zeebe's settings in a file, or says what else the file seems to be.

use evenkeel_input::{LineError, Property, has_line_properties, line_properties, yaml_properties};

use super::names::{counterpart, is_of_a_server};
use super::{Server, compose};

/// Sections in the values of Camunda's Helm chart.
const HELM_SECTIONS: [&str; 6] =
    ["global", "zeebe", "zeebeGateway", "zeebe-gateway", "orchestration", "camunda-platform"];
/// Values are refused, because what they leave out depends on the chart's version.
const HELM: &str = "it seems to be the values of Camunda's Helm chart; convert what the chart makes of them, with \
                    `helm get manifest RELEASE | evenkeel config convert -`";
const PODS: &str = "the pods' variables override the ConfigMap, but were not read, nor were its other files; set any \
                    ZEEBE_* or CAMUNDA_* ones for this command";

/// Zeebe's settings in a file.
#[derive(Default)]
pub(super) struct Source {
    pub(super) properties: Vec<Property>,
    /// What the operator has to check, because the file does not have it.
    pub(super) assumptions: Vec<String>,
    /// Whether they are those of a service in a Compose file.
    pub(super) is_of_a_service: bool,
}

pub(super) fn read(text: &str, env: &[(String, String)], server: Server) -> Result<Source, LineError> {
    let found = if has_line_properties(text) { line_properties(text)? } else { yaml_properties(text)? };
    if let Some(manifest) = found.iter().find(|property| property.name == "apiVersion") {
        let properties = in_config_map(&found, manifest.line, server)?;
        return Ok(Source { properties, assumptions: vec![PODS.into()], is_of_a_service: false });
    }
    let section = |names: &[&str]| {
        found.iter().find(|found| names.contains(&found.name.split('.').next().unwrap_or_default()))
    };
    if !found.iter().any(|found| is_of_a_server(&found.name)) {
        if let Some(sign) = section(&HELM_SECTIONS) {
            return Err(LineError { line: sign.line, problem: HELM.into() });
        }
        if section(&["services"]).is_some() {
            let (properties, assumptions) = compose::settings(&found, env, server)?;
            return Ok(Source { properties, assumptions, is_of_a_service: true });
        }
    }
    Ok(Source { properties: found, ..Source::default() })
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

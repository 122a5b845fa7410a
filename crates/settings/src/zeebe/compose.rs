//! Finds Zeebe's service in a Compose file, and lists its settings.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_input::{LineError, Property, parse_bool, yaml_properties};

use super::Server;
use super::names::{counterpart, is_of_a_server, squashed};
use super::placeholders::Names;
use crate::error::one_line;

/// The images that run Zeebe, without registry, owner and tag.
const IMAGES: [&str; 2] = ["zeebe", "camunda"];
/// Camunda's web applications, as images and as Spring's profiles. They have variables of Zeebe too.
const WEB_APPLICATIONS: [&str; 2] = ["operate", "tasklist"];
/// The fields of a service that matter here. They end its name, which may have dots.
const FIELDS: [&str; 8] =
    ["environment", "image", "env_file", "volumes", "configs", "extends", "command", "entrypoint"];
/// The variables come after all documents of an `application.yaml`, and before the command's own.
const VARIABLES_DOCUMENT: usize = usize::MAX - 1;
/// Stands for a value that Compose could not complete. Spring's placeholders leave it unresolved too.
const UNRESOLVED: &str = "${}";

#[derive(Default)]
struct Service<'a> {
    name: &'a str,
    variables: Vec<Property>,
    /// All other values, by their path within the service.
    fields: BTreeMap<&'a str, &'a str>,
}

/// The settings of the first service that runs `server`, and what the operator has to check.
pub(super) fn settings(
    file: &[Property],
    env: &[(String, String)],
    server: Server,
) -> Result<(Vec<Property>, Vec<String>), LineError> {
    let mut services = services(file);
    services.retain(|service| service.runs() == Some(server));
    // Camunda's image runs other programs too, such as a job that prepares the volume.
    if let Some(most) = services.iter().map(|service| service.signs_of_settings(server)).max() {
        services.retain(|service| service.signs_of_settings(server) == most);
    }
    let Some((service, others)) = services.split_first() else {
        let line = file.iter().find(|found| found.name.starts_with("services")).map_or(1, |found| found.line);
        let problem = "it is a Compose file, but no service in it has this server's image or variables; check --for, or \
                       pass the output of `docker compose config`";
        return Err(LineError { line, problem: problem.into() });
    };
    let mut assumptions: Vec<String> = service.differences(others, server).into_iter().collect();
    let mut properties = service.application_yaml(file)?;
    if service.has_variables_elsewhere() {
        assumptions.push(
            "the service's env_file and extends were not read; pass the output of `docker compose config`"
                .into(),
        );
    }
    if properties.is_empty() && service.mounts_settings() {
        assumptions.push(
            "the file of settings that the service mounts was not read; convert that, with the service's variables set"
                .into(),
        );
    }
    properties.extend(service.variables.iter().cloned());
    let names = Names::new(env, &[]);
    for Property { name, value, .. } in &mut properties {
        let resolved = names.compose(value);
        if let Some((resolved, key)) = resolved.as_ref().zip(key_of(name, server)) {
            assumptions.extend(resolved.assumptions(key));
        }
        *value = resolved.map_or_else(|| UNRESOLVED.to_owned(), |resolved| resolved.text);
    }
    Ok((properties, assumptions))
}

fn key_of(name: &str, server: Server) -> Option<&'static str> {
    counterpart(name, server)?.key().ok()
}

/// In the order of the file.
fn services(file: &[Property]) -> Vec<Service<'_>> {
    let (mut services, mut indexes) = (Vec::new(), BTreeMap::new());
    for Property { name, value, line, .. } in file {
        let Some((service, field)) = name.strip_prefix("services.").and_then(split_service) else { continue };
        let index = *indexes.entry(service).or_insert(services.len());
        if index == services.len() {
            services.push(Service { name: service, ..Service::default() });
        }
        let service: &mut Service<'_> = &mut services[index];
        let Some(variable) = field.strip_prefix("environment.") else {
            service.fields.insert(field, value);
            continue;
        };
        let (name, value) = match value.split_once('=') {
            _ if variable.parse::<usize>().is_err() => (variable, value.clone()),
            Some((name, value)) => (name, value.to_owned()),
            // A name alone passes the caller's variable on.
            None => (value.as_str(), format!("${{{value}}}")),
        };
        let variable = Property { name: name.to_owned(), value, line: *line, document: VARIABLES_DOCUMENT };
        service.variables.push(variable);
    }
    for service in &mut services {
        let arguments = service.arguments();
        service.variables.extend(arguments);
    }
    services
}

fn split_service(path: &str) -> Option<(&str, &str)> {
    let mut splits = path.match_indices('.').map(|(dot, _)| (&path[..dot], &path[dot + 1..]));
    splits.find(|(_, field)| field.split('.').next().is_some_and(|first| FIELDS.contains(&first)))
}

impl Service<'_> {
    /// The variables that become settings of `server`.
    fn converted(&self, server: Server) -> impl Iterator<Item = &Property> {
        self.variables.iter().filter(move |variable| key_of(&variable.name, server).is_some())
    }

    fn variable(&self, name: &str) -> Option<&str> {
        let name = squashed(name);
        self.variables.iter().rfind(|found| squashed(&found.name) == name).map(|found| found.value.as_str())
    }

    /// The settings among Java's options and on the command line. They override variables, in this order.
    fn arguments(&self) -> Vec<Property> {
        let options =
            self.variables.iter().filter(|found| found.name.contains("JAVA") && found.name.contains("OPT"));
        let is_command = |field: &str| field.starts_with("entrypoint") || field.starts_with("command");
        let commands = self.fields.iter().filter(|(field, _)| is_command(field)).map(|(_, text)| *text);
        let words = options.map(|found| found.value.as_str()).chain(commands).flat_map(str::split_whitespace);
        let setting = |word: &str| {
            let word = word.replace(['"', '\''], "");
            let (name, value) =
                word.strip_prefix("--").or_else(|| word.strip_prefix("-D"))?.split_once('=')?;
            is_of_a_server(name).then(|| Property {
                name: name.to_owned(),
                value: value.to_owned(),
                line: 0,
                document: VARIABLES_DOCUMENT,
            })
        };
        words.filter_map(setting).collect()
    }

    /// Greater for a service with settings of `server` than for one that may have some in other files.
    fn signs_of_settings(&self, server: Server) -> u8 {
        match self.converted(server).next() {
            Some(_) => 2,
            None => u8::from(self.mounts_settings() || self.has_variables_elsewhere()),
        }
    }

    fn has_variables_elsewhere(&self) -> bool {
        self.fields.keys().any(|field| field.starts_with("env_file") || field.starts_with("extends"))
    }

    /// `None` for another program.
    fn runs(&self) -> Option<Server> {
        let has_only_of =
            |server, other| self.converted(server).any(|found| key_of(&found.name, other).is_none());
        let profiles = self.variable("SPRING_PROFILES_ACTIVE").unwrap_or_default();
        let has_profile = |name: &str| profiles.split(',').any(|profile| profile.trim() == name);
        let is_standalone =
            self.variable("ZEEBE_STANDALONE_GATEWAY").is_some_and(|is| parse_bool(is).is_ok_and(|is| is));
        let image =
            self.fields.get("image").and_then(|image| image.rsplit('/').next()?.split([':', '@']).next());
        if WEB_APPLICATIONS.into_iter().any(|name| image == Some(name) || has_profile(name))
            && !has_profile("broker")
            && !has_profile("gateway")
        {
            return None;
        }
        let is_zeebe = image.is_some_and(|image| IMAGES.contains(&image))
            || self.converted(Server::Broker).next().is_some();
        if is_standalone
            || is_zeebe && has_profile("gateway")
            || has_only_of(Server::Gateway, Server::Broker) && !has_only_of(Server::Broker, Server::Gateway)
        {
            return Some(Server::Gateway);
        }
        is_zeebe.then_some(Server::Broker)
    }

    /// Says that this is one of several, and what the others set differently.
    fn differences(&self, others: &[Self], server: Server) -> Option<String> {
        let pairs = |service: &Self| -> BTreeSet<(String, String)> {
            service.converted(server).map(|found| (found.name.clone(), found.value.clone())).collect()
        };
        let own = pairs(self);
        let mut differing: BTreeSet<String> = BTreeSet::new();
        for other in others {
            differing.extend(pairs(other).symmetric_difference(&own).map(|(name, _)| one_line(name)));
        }
        let others = one_line(&others.iter().map(|other| other.name).collect::<Vec<_>>().join(", "));
        (!differing.is_empty()).then(|| {
            format!(
                "this is the service {}; to convert {others}, set their values of {} for this command",
                one_line(self.name),
                Vec::from_iter(differing).join(", ")
            )
        })
    }

    /// The `application.yaml` that the service gets from the file's own `configs`, if any.
    fn application_yaml(&self, file: &[Property]) -> Result<Vec<Property>, LineError> {
        let source = self.fields.iter().find_map(|(field, target)| {
            let config = field.strip_suffix(".target").filter(|config| config.starts_with("configs."))?;
            let is_application =
                target.ends_with("/application.yaml") || target.ends_with("/application.yml");
            self.fields.get(format!("{config}.source").as_str()).filter(|_| is_application)
        });
        let name = source.map(|source| format!("configs.{source}.content"));
        let Some(content) = file.iter().find(|found| Some(&found.name) == name.as_ref()) else {
            return Ok(Vec::new());
        };
        yaml_properties(&content.value).map_err(|error| LineError {
            line: content.line,
            problem: format!("in application.yaml, {error}"),
        })
    }

    fn mounts_settings(&self) -> bool {
        let is_mount = |field: &str| field.starts_with("volumes.") || field.starts_with("configs.");
        let has_settings =
            |path: &str| [".yaml", ".yml", ".properties", "/config"].iter().any(|sign| path.contains(sign));
        self.fields.iter().any(|(field, path)| is_mount(field) && has_settings(path))
    }
}

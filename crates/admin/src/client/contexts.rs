//! Named clusters, stored in a TOML file in the user's configuration directory.
//!
//! Flags and variables override a context, which overrides the defaults. A context named on the command line
//! also overrides variables, and its credentials are sent to any gateway named with it. Otherwise, if a
//! gateway is given that the context does not list, nothing is taken from the context, so that its
//! credentials never reach another cluster.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use evenkeel_input::{escape, read_text, shell_word};
use serde::{Deserialize, Deserializer, Serialize};

use crate::atomic_file::{self, Mode};
use crate::client::address::with_default_port;
use crate::client::connection::Connection;
use crate::client::ports::{Found, Source, Sources};
use crate::failure::Failure;
use crate::output::note;
use crate::{GATEWAY_DEFAULT, toml_text};

/// Size limit of the file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// One cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Context {
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "addresses")]
    pub gateway: Vec<String>,
    #[serde(deserialize_with = "api_urls")]
    pub api: Option<String>,
    #[serde(deserialize_with = "monitoring_urls")]
    pub monitoring: Option<String>,
    pub ca: Option<PathBuf>,
    pub tls_server_name: Option<String>,
    pub cert: Option<PathBuf>,
    pub cert_key: Option<PathBuf>,
    pub token_file: Option<PathBuf>,
}

/// Reads a list, or one text with commas as the flag of the same name takes it.
fn list<'de, D: Deserializer<'de>>(deserializer: D, key: &str) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Written {
        List(Vec<String>),
        Text(String),
    }
    let wrong = |_| serde::de::Error::custom(format!("{key} must be \"HOST:PORT\", or a list of those"));
    let text = match Written::deserialize(deserializer).map_err(wrong)? {
        Written::List(addresses) => addresses.join(","),
        Written::Text(text) => text,
    };
    Ok(text.split(',').map(str::trim).filter(|address| !address.is_empty()).map(str::to_owned).collect())
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(list(deserializer, "gateway")?.iter().map(|address| with_default_port(address)).collect())
}

fn api_urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(list(deserializer, "api")?.join(",")).filter(|urls| !urls.is_empty()))
}

fn monitoring_urls<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(list(deserializer, "monitoring")?.join(",")).filter(|urls| !urls.is_empty()))
}

impl Context {
    /// Replaces a leading `~` in each path, unless the path exists as it is written.
    fn expand_home(&mut self, home: &Path) {
        for path in
            [&mut self.ca, &mut self.cert, &mut self.cert_key, &mut self.token_file].into_iter().flatten()
        {
            if let Ok(rest) = path.strip_prefix("~")
                && !path.exists()
            {
                *path = home.join(rest);
            }
        }
    }

    /// Picks the addresses of these gateways from a list that has one for each gateway of the context, on its host.
    fn addresses_beside(&self, list: &str, gateways: &[String]) -> Option<String> {
        let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
        let pick = |gateway: &String| {
            let (_, address) = self.gateway.iter().zip(list.split(',')).find(|(own, _)| *own == gateway)?;
            (host(address) == host(gateway)).then_some(address)
        };
        Some(gateways.iter().map(pick).collect::<Option<Vec<_>>>()?.join(","))
    }

    /// The connection of a command that is given nothing but this context.
    pub fn connection(&self) -> Connection {
        Connection {
            gateway: self.gateway.clone(),
            api: self.api.clone(),
            monitoring: self.monitoring.clone(),
            ca: self.ca.clone(),
            tls_server_name: self.tls_server_name.clone(),
            cert: self.cert.clone(),
            key: self.cert_key.clone(),
            token_file: self.token_file.clone(),
            context: None,
            sources: Sources::default(),
            found: Found::default(),
        }
    }
}

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Contexts {
    /// Used unless --context names another.
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Context>,
}

/// `$XDG_CONFIG_HOME/evenkeel/contexts.toml`, or below `~/.config`.
pub fn file() -> Result<PathBuf, Failure> {
    let directory = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let config = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
    let config = config.ok_or_else(|| {
        Failure::usage(
            "neither XDG_CONFIG_HOME nor HOME is an absolute path, so there is no place for contexts",
        )
    })?;
    Ok(config.join("evenkeel/contexts.toml"))
}

impl Contexts {
    /// Reads the file; empty if there is none.
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let unusable = |problem: &dyn std::fmt::Display| {
            Failure::usage(format!("{}: {problem}; correct it, or move it away", path.display()))
        };
        // systemd denies services access to home directories, so treat that as having no contexts.
        let is_absent =
            |error: std::io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied);
        if std::fs::metadata(path).is_err_and(is_absent) {
            return Ok(Self::default());
        }
        let text = read_text(path, FILE_BYTES_MAX).map_err(|error| unusable(&error))?;
        evenkeel_settings::parse_toml(&text).map_err(|error| unusable(&error))
    }

    /// Applies `change` to the file as it is now, and returns its result. The file's comments stay. `change` runs again if
    /// somebody else has changed the file meanwhile.
    pub fn edit<T: Default, E: From<Failure>>(
        path: &Path,
        mut change: impl FnMut(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let unwritable =
            |problem: &dyn std::fmt::Display| Failure::failed(format!("{}: {problem}", path.display()));
        let mut outcome = T::default();
        let edited = atomic_file::edit(path, Mode::PRIVATE, || -> Result<_, E> {
            let before = Self::read(path)?;
            let mut after = before.clone();
            outcome = change(&mut after)?;
            if after == before {
                return Ok(None);
            }
            let text = read_text(path, FILE_BYTES_MAX).unwrap_or_default();
            Ok(Some(toml_text::updated(&text, &after).map_err(|error| unwritable(&error))?))
        });
        edited.map_err(|error| unwritable(&error))??;
        Ok(outcome)
    }

    /// The context with this name, or an error with the remedy.
    pub fn find(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let known: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
            let known = if known.is_empty() { "there is none yet".to_owned() } else { escape(&known.join(", ")).into_owned() };
            Failure::usage(format!(
                "there is no context {name:?} ({known}); add it with `evenkeel context add {} --gateway HOST:PORT`",
                shell_word(name)
            ))
        })
    }
}

impl Connection {
    /// Fills in from the selected context what neither flags nor variables give. A context named on the
    /// command line takes precedence over variables, which may be stale.
    pub fn with_context(mut self, matches: &ArgMatches) -> Result<Self, Failure> {
        let named = self.context.clone();
        let contexts = match (&named, file()) {
            (_, Ok(path)) => Contexts::read(&path)?,
            (Some(_), Err(failure)) => return Err(failure),
            (None, Err(_)) => return Ok(self),
        };
        let Some(name) = named.or_else(|| contexts.current.clone()) else { return Ok(self) };
        let mut context = contexts.find(&name)?.clone();
        if let Some(home) = std::env::var_os("HOME") {
            context.expand_home(Path::new(&home));
        }
        let is_typed = matches.value_source("context") == Some(ValueSource::CommandLine);
        let least = if is_typed { ValueSource::CommandLine } else { ValueSource::EnvVariable };
        let applies = self.fill_from(&context, is_typed, |id| matches.value_source(id) >= Some(least));
        self.context = applies.then_some(name);
        Ok(self)
    }

    /// Returns whether the context applies.
    fn fill_from(&mut self, context: &Context, is_typed: bool, is_given: impl Fn(&str) -> bool) -> bool {
        let gateway_is_given = is_given("gateway");
        let is_its_own = self.gateway.iter().all(|gateway| context.gateway.contains(gateway));
        if gateway_is_given && !is_its_own && !is_typed {
            return false;
        }
        let source = if is_typed { Source::NamedContext } else { Source::CurrentContext };
        if !gateway_is_given {
            self.gateway.clone_from(&context.gateway);
            self.sources.gateway = source;
            if self.gateway.is_empty() {
                self.sources.gateway = Source::Default;
                self.gateway.push(GATEWAY_DEFAULT.to_owned());
            }
        }
        for (id, own, own_source, named) in [
            ("api", &mut self.api, &mut self.sources.api, &context.api),
            ("monitoring", &mut self.monitoring, &mut self.sources.monitoring, &context.monitoring),
        ] {
            if !is_given(id) {
                *own_source = source;
                // The gateway that is given may not be the context's.
                *own = match named {
                    Some(named) if gateway_is_given => context.addresses_beside(named, &self.gateway),
                    named => named.clone(),
                };
            }
        }
        if !is_given("tls_server_name") {
            self.tls_server_name.clone_from(&context.tls_server_name);
        }
        for (id, own, named) in [
            ("ca", &mut self.ca, &context.ca),
            ("cert", &mut self.cert, &context.cert),
            ("private_key", &mut self.key, &context.cert_key),
            ("token_file", &mut self.token_file, &context.token_file),
        ] {
            if !is_given(id) {
                own.clone_from(named);
            }
        }
        true
    }
}

/// Warns of variables that override the selected context.
pub fn warn_of_overrides() {
    let set = Connection::variables_set();
    if !set.is_empty() {
        note(format_args!("variables override contexts: `unset {}`", set.join(" ")));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustix::process::{Uid, geteuid};
    use rustix::thread::set_thread_uid;

    use super::*;

    #[test]
    fn a_chosen_gateway_keeps_its_api_port() {
        let context = Context {
            gateway: vec!["a:1".into(), "b:1".into()],
            api: Some("a:81,b:82".into()),
            ..Context::default()
        };
        for (gateway, api) in [("b:1", "http://b:82"), ("b:2", "http://b:8080")] {
            let mut connection = Connection { gateway: vec![gateway.into()], ..Connection::to_api("") };
            connection.fill_from(&context, true, |id| id == "gateway");
            assert_eq!(connection.apis(), [api]);
        }
    }

    #[test]
    fn context_ranks_between_options_and_defaults() {
        let context = Context {
            gateway: vec!["prod:26500".into()],
            api: Some("https://api:8080".into()),
            ca: Some("/ca.crt".into()),
            token_file: Some("/token".into()),
            ..Context::default()
        };
        let local =
            || Connection { gateway: vec!["127.0.0.1:26500".into()], api: None, ..Connection::to_api("") };
        let mut connection = local();
        connection.fill_from(&context, false, |_| false);
        assert_eq!(connection.gateway, ["prod:26500"]);
        assert_eq!(connection.api(), "https://api:8080");
        assert_eq!(connection.monitoring(), "https://prod:9600");
        assert_eq!(connection.token_file.as_deref(), Some(Path::new("/token")));
        let mut connection = Connection { api: Some("http://mine:1".into()), ..local() };
        connection.sources.api = Source::Flag;
        connection.fill_from(&context, false, |id| id == "api");
        assert_eq!(connection.api(), "http://mine:1");
        let own = Connection { gateway: vec!["prod:26500".into()], ..local() };
        let of_variable = Connection { context: Some("prod".into()), ..local() };
        for (what, mut connection, is_typed, api, has_token) in [
            ("another cluster's gateway", local(), false, "http://127.0.0.1:8080", false),
            ("the same with a variable's context", of_variable, false, "http://127.0.0.1:8080", false),
            (
                "the same beside a context's name, as to a forwarded port",
                local(),
                true,
                "https://127.0.0.1:8080",
                true,
            ),
            ("one of the context's gateways", own, false, "https://prod:8080", true),
        ] {
            connection.fill_from(&context, is_typed, |id| id == "gateway");
            assert_eq!(
                (connection.api().as_str(), connection.token_file.is_some()),
                (api, has_token),
                "{what}"
            );
        }
        // A gateway from a variable gets no token from a named context that has no gateway.
        let mut connection = Connection { gateway: vec!["stranger:26500".into()], ..local() };
        connection.fill_from(&Context { gateway: Vec::new(), ..context }, true, |_| false);
        assert_eq!(connection.gateway, ["127.0.0.1:26500"]);
    }

    fn write(wanted: &Contexts, path: &Path) {
        let change = |contexts: &mut Contexts| {
            contexts.clone_from(wanted);
            Ok::<_, Failure>(())
        };
        Contexts::edit(path, change).unwrap();
    }

    #[test]
    fn simultaneous_additions_are_all_in_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("evenkeel/contexts.toml");
        std::thread::scope(|scope| {
            for name in ["a", "b", "c", "d"] {
                let add = move |contexts: &mut Contexts| {
                    let context = Context { gateway: vec!["a:1".into()], ..Context::default() };
                    Ok::<_, Failure>(contexts.contexts.insert(name.into(), context))
                };
                scope.spawn(move || Contexts::edit(path, add).unwrap());
            }
        });
        assert_eq!(Contexts::read(path).unwrap().contexts.len(), 4);
    }

    #[test]
    fn file_round_trips_and_rejects_unknown_keys() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("evenkeel/contexts.toml");
        assert_eq!(Contexts::read(&path).unwrap(), Contexts::default());
        let context = Context { gateway: vec!["a:1".into()], ..Context::default() };
        let contexts = Contexts { current: Some("prod".into()), contexts: [("prod".into(), context)].into() };
        write(&contexts, &path);
        assert_eq!(Contexts::read(&path).unwrap(), contexts);
        assert_eq!(contexts.find("prdo").unwrap_err().code, 2);
        std::fs::write(&path, "[contexts.a]\ngatewya = []\n").unwrap();
        let failure = Contexts::read(&path).unwrap_err();
        assert!(failure.message.contains("gatewya") && failure.code == 2, "{failure}");
    }

    #[test]
    fn a_file_written_by_hand_is_read_or_gets_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            Contexts::read(file.path())
        };
        let text = "\u{feff}[contexts.a]\r\ngateway = \"a:1, b\"\r\nca = \"~/ca.crt\"";
        let mut context = read(text).unwrap().contexts.remove("a").unwrap();
        context.expand_home(Path::new("/home/me"));
        assert_eq!(context.gateway, ["a:1", "b:26500"]);
        assert_eq!(context.ca, Some("/home/me/ca.crt".into()));
        let failure = read("\n[contexts.a]\ngateway = 1\n").unwrap_err();
        assert!(failure.message.contains("line 3: gateway must be"), "{failure}");
        let failure = Contexts::read(Path::new("/dev/zero")).unwrap_err();
        assert!(failure.message.contains("limit of 1 MiB"), "{failure}");
        let failure = Contexts::default().find("my prod").unwrap_err();
        assert!(failure.message.contains("`evenkeel context add 'my prod' --gateway"), "{failure}");
    }

    #[test]
    fn lists_and_comments_outlast_a_change() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "# mine\ncurrent = \"a\" # for today\n\n[contexts.a] # staging\ngateway = 'a, b'\n\
                    api = ['a:81', 'b:82']\nmonitoring = ['a:91']\n\n[contexts.b]\n";
        std::fs::write(file.path(), text).unwrap();
        let mut contexts = Contexts::read(file.path()).unwrap();
        assert_eq!(contexts.contexts["a"].connection().apis(), ["http://a:81", "http://b:82"]);
        assert_eq!(contexts.contexts["a"].monitoring.as_deref(), Some("a:91"));
        contexts.current = Some("b".into());
        write(&contexts, file.path());
        assert_eq!(std::fs::read_to_string(file.path()).unwrap(), text.replace("\"a\"", "\"b\""));
        std::fs::write(file.path(), "[contexts.a]\napi = 8080\n").unwrap();
        let failure = Contexts::read(file.path()).unwrap_err();
        assert!(failure.message.contains("line 2: api must be"), "{failure}");
    }

    #[test]
    fn inaccessible_directory_means_no_contexts() {
        let home = tempfile::tempdir().unwrap();
        std::fs::set_permissions(home.path(), PermissionsExt::from_mode(0o600)).unwrap();
        let path = home.path().join(".config/evenkeel/contexts.toml");
        let read = move || {
            // Root can enter every directory.
            if geteuid().is_root() {
                set_thread_uid(Uid::from_raw(65_534)).unwrap();
            }
            Contexts::read(&path)
        };
        let contexts = std::thread::spawn(read).join().unwrap();
        assert_eq!(contexts.unwrap(), Contexts::default());
    }
}

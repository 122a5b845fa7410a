//! Keeps the passwords in exporters' URLs out of git.
//!
//! Settings files are committed, so an HTTP exporter there may leave out its `url`. The bundles then get it from the
//! file `exporter-NAME.token`, which the folder's `.gitignore` covers like any other token.

use std::path::Path;

use toml::{Table, Value};

use super::read;
use crate::error::Error;
use crate::settings_file::{self, Keys};
use crate::{files, git};

const EXPORTERS: &str = "exporters";

fn url_file(exporter: &str) -> String {
    format!("exporter-{exporter}.token")
}

fn text<'a>(exporter: &'a Table, key: &str) -> &'a str {
    exporter.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Gives each HTTP exporter without a URL the one in its file.
pub(super) fn insert(folder: &Path, keys: &mut Keys) -> Result<(), Error> {
    let exporters = keys.get_mut(EXPORTERS).and_then(Value::as_array_mut).into_iter().flatten();
    for exporter in exporters.filter_map(Value::as_table_mut) {
        let name = text(exporter, "name");
        // The broker's own check refuses a name with a slash.
        let is_http = text(exporter, "kind").eq_ignore_ascii_case("http");
        if !is_http || !text(exporter, "url").is_empty() || name.contains('/') {
            continue;
        }
        let file = url_file(name);
        if !folder.join(&file).exists() {
            return Err(Error::Invalid(format!(
                "exporter {name:?} has no url, and {} is missing; copy that file from where you keep the folder's \
                 secrets, or set url",
                folder.join(file).display()
            )));
        }
        exporter.insert("url".to_owned(), read(folder, &file)?.trim().into());
    }
    Ok(())
}

/// Fails if a settings file that git would take has a password, even a file that applies to no machine.
pub(super) fn check_not_committed(folder: &Path) -> Result<(), Error> {
    let names = files::names_in(folder).into_iter();
    for name in names.filter(|name| name.starts_with("settings") && name.ends_with(".toml")) {
        let path = folder.join(&name);
        // A file that cannot be read is reported where it is used.
        let keys =
            read(folder, &name).and_then(|text| settings_file::parse(&text, &path)).unwrap_or_default();
        let Some(exporter) = with_password(&keys) else { continue };
        // A team that commits its keys has chosen to keep its secrets in git, perhaps encrypted.
        if git::ignores(folder, &name) || git::tracks(folder, "*.key") {
            continue;
        }
        return Err(Error::Invalid(format!(
            "{}: the url of exporter {exporter:?} has a user or a password, which git would get; remove the key url there, \
             and write the whole URL into {} with mode 0600, which git ignores. If the password was ever committed, change it",
            path.display(),
            folder.join(url_file(exporter)).display()
        )));
    }
    Ok(())
}

/// The name of the first exporter whose URL has credentials before its host.
fn with_password(keys: &Keys) -> Option<&str> {
    let has_user = |url: &str| {
        let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (authority, target) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
        // A password with an unescaped slash looks like a port that is no number.
        let port = authority.rsplit_once(':').map(|(_, port)| port).filter(|port| !port.ends_with(']'));
        authority.contains('@')
            || target.contains('@') && port.is_some_and(|port| port.parse::<u16>().is_err())
    };
    let mut exporters = keys.get(EXPORTERS)?.as_array()?.iter().filter_map(Value::as_table);
    exporters.find(|exporter| has_user(text(exporter, "url"))).map(|exporter| text(exporter, "name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORTER: &str = "[[exporters]]\nname = 'index'\nkind = 'http'\n";

    #[test]
    fn a_password_in_any_settings_file_is_refused_unshown() {
        for (file, url, is_refused) in [
            ("settings.toml", "https://me:s3cret@host/", true),
            ("settings-7.toml", "https://s3cret@host", true),
            ("settings.toml", "https://me:s3cret/x@host", true),
            ("settings.toml", "https://host:8443/users/@me", false),
            ("settings.toml", "https://[::1]/users/@me", false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            std::fs::write(folder.path().join(file), format!("{EXPORTER}url = '{url}'")).unwrap();
            let error =
                check_not_committed(folder.path()).err().map(|error| error.to_string()).unwrap_or_default();
            assert_eq!(error.contains("exporter-index.token"), is_refused, "{url}: {error}");
            assert!(!error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn a_missing_url_comes_from_the_exporters_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut keys = settings_file::parse(EXPORTER, Path::new("test")).unwrap();
        let error = insert(folder.path(), &mut keys).unwrap_err().to_string();
        assert!(error.contains("exporter-index.token is missing"), "{error}");
        std::fs::write(folder.path().join("exporter-index.token"), "https://me:s3cret@host/\r\n").unwrap();
        insert(folder.path(), &mut keys).unwrap();
        assert_eq!(keys[EXPORTERS][0]["url"].as_str(), Some("https://me:s3cret@host/"));
    }
}

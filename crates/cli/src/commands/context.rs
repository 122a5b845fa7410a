//! `evenkeel context`: manages named clusters.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::contexts::{Context, Contexts, file, warn_of_overrides};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::tables::table;
use evenkeel_input::shell_word;
use serde_json::{Value, json};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Save the given connection options, such as --gateway and --ca, under a name
    Add(AddArgs),
    /// Use this context unless --context names another
    Use(NamedArgs),
    /// List the contexts
    List(PrintArgs),
    /// Remove a context
    Remove(NamedArgs),
}

#[derive(Args, Debug)]
pub struct NamedArgs {
    /// Name of the context
    name: String,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the context
    name: String,
    /// Make it the current context
    #[arg(long = "use")]
    chosen: bool,
    /// Replace an existing context of this name
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn run(action: &Action, connection: &Connection) -> Result<(), Failure> {
    let path = file()?;
    match action {
        Action::Add(args) => add(args, connection, &path),
        Action::Use(NamedArgs { name, shown }) => {
            Contexts::edit(&path, |contexts| {
                contexts.find(name)?;
                contexts.current = Some(name.clone());
                Ok::<_, Failure>(())
            })?;
            shown.output.show(
                || format!("commands use {name} from now on; see `evenkeel status`"),
                || json!({"name": name, "used": true}),
            )?;
            warn_of_overrides();
            Ok(())
        }
        Action::List(args) => {
            let contexts = Contexts::read(&path)?;
            args.output.show(|| listed(&contexts), || to_json(&contexts))
        }
        Action::Remove(NamedArgs { name, shown }) => {
            Contexts::edit(&path, |contexts| {
                contexts.find(name)?;
                contexts.contexts.remove(name);
                contexts.current.take_if(|current| *current == *name);
                Ok::<_, Failure>(())
            })?;
            shown.output.show(
                || format!("context {name} is removed; `evenkeel context list` shows the others"),
                || json!({"name": name, "removed": true}),
            )
        }
    }
}

fn add(args: &AddArgs, connection: &Connection, path: &Path) -> Result<(), Failure> {
    let name = &args.name;
    let used = Contexts::edit(path, |contexts| {
        if contexts.contexts.contains_key(name) && !args.replace {
            return Err(Failure::usage(format!(
                "there is a context {name:?} already; overwrite it with --replace"
            )));
        }
        contexts.contexts.insert(name.clone(), context_of(connection)?);
        if args.chosen || contexts.contexts.len() == 1 {
            contexts.current = Some(name.clone());
        }
        Ok(contexts.current.as_ref() == Some(name))
    })?;
    let next = if used {
        "commands use it from now on".to_owned()
    } else {
        format!("use it with `evenkeel context use {}`", shell_word(name))
    };
    args.shown.output.show(
        || format!("context {name} is in {}; {next}", path.display()),
        || json!({"name": name, "used": used}),
    )?;
    if used {
        warn_of_overrides();
    }
    Ok(())
}

/// Stores absolute paths, since commands also run in other directories.
fn context_of(connection: &Connection) -> Result<Context, Failure> {
    let absolute = |path: &Option<PathBuf>| -> Result<Option<PathBuf>, Failure> {
        let whole = path.as_ref().map(std::path::absolute).transpose();
        whole.map_err(|error| Failure::usage(format!("{path:?}: {error}")))
    };
    let sources = connection.sources;
    Ok(Context {
        gateway: connection.gateway.clone(),
        // Beside a gateway that was typed, a variable may be left over from another cluster.
        api: connection.api.clone().filter(|_| sources.api >= sources.gateway),
        monitoring: connection.monitoring.clone().filter(|_| sources.monitoring >= sources.gateway),
        ca: absolute(&connection.ca)?,
        tls_server_name: connection.tls_server_name.clone(),
        cert: absolute(&connection.cert)?,
        cert_key: absolute(&connection.key)?,
        token_file: absolute(&connection.token_file)?,
    })
}

fn listed(contexts: &Contexts) -> String {
    if contexts.contexts.is_empty() {
        return "there are no contexts yet; add one with `evenkeel context add NAME --gateway HOST:PORT`"
            .to_owned();
    }
    let mut rows = table(["used", "name", "gateway", "api", "monitoring", "encrypted"]);
    for (name, context) in &contexts.contexts {
        rows.add_row([
            if contexts.current.as_ref() == Some(name) { "*" } else { "" }.to_owned(),
            name.clone(),
            context.gateway.join(","),
            context.connection().api(),
            context.connection().monitoring(),
            if context.ca.is_some() { "yes" } else { "no" }.to_owned(),
        ]);
    }
    rows.to_string()
}

fn to_json(contexts: &Contexts) -> Value {
    let one = |(name, context): (&String, &Context)| {
        json!({
            "name": name,
            "used": contexts.current.as_ref() == Some(name),
            "gateway": context.gateway,
            "api": context.connection().api(),
            "monitoring": context.connection().monitoring(),
            "ca": context.ca,
            "cert": context.cert,
            "certKey": context.cert_key,
            "tokenFile": context.token_file,
        })
    };
    contexts.contexts.iter().map(one).collect()
}

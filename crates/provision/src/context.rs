//! The user's context for a folder's cluster: the addresses of its gateways, its CA and the operator's token.

use evenkeel_admin::client::address::{host_of, with_default_port};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::contexts::{self, Context, Contexts};
use evenkeel_admin::output::note;
use evenkeel_input::shell_word;

use crate::broker::Ports;
use crate::bundle;
use crate::error::Error;
use crate::folder::Folder;

/// The context, brought up to the folder's machines. Gateways that the user has added at other hosts stay, unless those
/// are in `gone`. Also returns whether the context's name is free for this folder.
fn derive(folder: &Folder, contexts: &Contexts, gone: &[String]) -> Result<(Context, bool), Error> {
    let inventory = &folder.inventory;
    let ports = folder.ports()?;
    let ca = folder.path.join(bundle::CA);
    let known = contexts.contexts.get(&inventory.name);
    let is_own = |known: &&Context| {
        known.ca.as_ref().is_some_and(|its| *its == ca || its.canonicalize().ok() == ca.canonicalize().ok())
    };
    let own = known.filter(is_own);
    let is_free = known.is_none_or(|known| is_own(&known));
    let token_file = Some(folder.path.join("operator.token"));
    let mut context =
        own.cloned().unwrap_or_else(|| Context { ca: Some(ca.clone()), token_file, ..Context::default() });
    let hosts_before: Vec<&str> =
        own.iter().flat_map(|own| &own.gateway).map(|gateway| host_of(gateway)).collect();

    let separate: Vec<String> = inventory.gateways.iter().map(|gateway| with_default_port(gateway)).collect();
    let is_derived = |gateway: &String| {
        separate.contains(gateway)
            || inventory
                .hosts
                .iter()
                .chain(gone)
                .chain(&folder.bundled_hosts)
                .chain(inventory.unstopped.values())
                .any(|host| host == host_of(gateway))
    };
    let added = context.gateway.iter().filter(|gateway| !is_derived(gateway));
    let mut gateways: Vec<(String, Ports)> =
        added.chain(&separate).map(|gateway| (gateway.clone(), Ports::DEFAULT)).collect();
    for (node, host) in inventory.members() {
        let ports = ports[node as usize];
        // While the folder lists no separate gateways, one may run in the place of the broker's own.
        if ports.has_gateway || separate.is_empty() {
            gateways.push((format!("{host}:{}", ports.gateway), ports));
        }
    }
    let update = |list: &mut Option<String>, port: fn(&Ports) -> u16| {
        // A list with an address for each gateway is from here. Any other is the user's.
        if list.as_ref().is_none_or(|list| list.split(',').map(host_of).eq(hosts_before.iter().copied())) {
            let addresses: Vec<String> = gateways
                .iter()
                .map(|(gateway, ports)| format!("{}:{}", host_of(gateway), port(ports)))
                .collect();
            *list = gateways
                .iter()
                .any(|(_, ports)| port(ports) != port(&Ports::DEFAULT))
                .then(|| addresses.join(","));
        }
    };
    update(&mut context.api, |ports| ports.api);
    update(&mut context.monitoring, |ports| ports.monitoring);
    context.gateway = gateways.into_iter().map(|(gateway, _)| gateway).collect();
    Ok((context, is_free))
}

/// Writes the context. `gone` are hosts that the folder no longer lists.
pub fn save(folder: &Folder, gone: &[String]) -> Result<(), Error> {
    let name = &folder.inventory.name;
    let (is_free, became_current) = Contexts::edit(&contexts::file()?, |contexts| {
        let (context, is_free) = derive(folder, contexts, gone)?;
        let is_first = contexts.contexts.is_empty();
        if is_free {
            contexts.contexts.insert(name.clone(), context);
        }
        if is_first {
            contexts.current = Some(name.clone());
        }
        Ok::<_, Error>((is_free, is_first))
    })?;
    if !is_free {
        note(format_args!("note: the context {name} belongs to another directory, and is left as it is"));
    }
    if became_current {
        note(format_args!(
            "note: {name} is now the current context, so commands without --context or --gateway go to that cluster"
        ));
        contexts::warn_of_overrides();
    }
    Ok(())
}

/// The flags with which a command reaches the folder's cluster, as a shell takes them.
pub fn flags(folder: &Folder) -> Result<String, Error> {
    let (context, is_free) = derive(folder, &Contexts::read(&contexts::file()?)?, &[])?;
    if is_free {
        return Ok(format!("--context {}", shell_word(&folder.inventory.name)));
    }
    let directory = folder.word();
    let api = context.api.map(|api| format!(" --api {}", shell_word(&api))).unwrap_or_default();
    Ok(format!(
        "--gateway {}{api} --ca {directory}/{} --token-file {directory}/operator.token",
        shell_word(context.gateway.join(",")),
        bundle::CA
    ))
}

/// Reaches the folder's cluster, whatever context or variables are in effect.
pub fn connection(folder: &Folder) -> Result<Connection, Error> {
    let (context, _) = derive(folder, &Contexts::read(&contexts::file()?)?, &[])?;
    Ok(Context { token_file: Some(folder.path.join("operator.token")), ..context }.connection())
}

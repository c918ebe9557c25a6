//! The networks of a file, and the host names of its services. A stack has one network of its own, so only
//! the external ones decide who reaches whom.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::mesos::v1::container_info::docker_info::Network;
use mesarch_proto::stack::Service;

use crate::container::{NO_SIDECARS, Runtime};
use crate::field::Field;
use crate::service::{Draft, Row};
use crate::stack::NAME_BYTES_MAX;
use crate::table::{self, HARMLESS};

pub(crate) const NO_ADDRESSES: &str = "the agents choose the addresses; use the names of the services";
const NO_OPTIONS: &str = "the agents set up the network, including its MTU, encryption and isolation";
const ONE_INTERFACE: &str = "a container has one interface, eth0, for all its networks";

/// The network of a service that names none.
const DEFAULT: &str = "default";

/// The names of the external networks, by their keys in the file.
pub(crate) type ExternalNetworks = BTreeMap<String, String>;

#[derive(Default)]
struct Declaration {
    is_external: bool,
    name: Option<String>,
}

/// An entry of `networks` at the top level.
const NETWORK: &[table::Row<Declaration>] = &[
    table::Row::ignored("attachable", "containers outside of stacks cannot join; use `mesarch service run`"),
    table::Row::text("driver", driver),
    table::Row::read("driver_opts", driver_options),
    table::Row::ignored("enable_ipv4", NO_ADDRESSES),
    table::Row::ignored("enable_ipv6", NO_ADDRESSES),
    table::Row::read("external", external),
    table::Row::read("internal", internal),
    table::Row::ignored("ipam", NO_ADDRESSES),
    table::Row::ignored("labels", HARMLESS),
    table::Row::text("name", name),
];

/// An entry of `networks` in a service.
pub(crate) const ATTACHMENT: &[Row] = &[
    Row::read("aliases", |field, draft| draft.service.aliases.extend(field.texts())),
    Row::ignored("driver_opts", NO_OPTIONS),
    Row::ignored("gw_priority", ONE_INTERFACE),
    Row::ignored("interface_name", ONE_INTERFACE),
    Row::ignored("ipv4_address", NO_ADDRESSES),
    Row::ignored("ipv6_address", NO_ADDRESSES),
    Row::ignored("link_local_ips", NO_ADDRESSES),
    Row::ignored("mac_address", NO_ADDRESSES),
    Row::ignored("priority", ONE_INTERFACE),
];

pub(crate) fn declarations(field: &Field) -> ExternalNetworks {
    let entries = field.entries();
    if entries.len() > 1 {
        field.remark("all services of a stack reach each other; only separate stacks keep them apart");
    }

    let mut external = ExternalNetworks::new();
    for (key, entry) in entries {
        let declaration: Declaration = entry.read(NETWORK);
        if !declaration.is_external {
            continue;
        }

        let name = declaration.name.unwrap_or_else(|| key.to_owned());
        if name == "host" {
            entry.ignore("only `network_mode: host` gives a container the agent's network");
        } else {
            external.insert(key.to_owned(), name);
        }
    }
    external
}

fn driver(field: &Field, _: &mut Declaration) {
    if field.text().is_some_and(|driver| driver != "bridge" && driver != "overlay") {
        field.ignore("all containers are on a bridge; `network_mode: host` gives them the agent's network");
    }
}

fn driver_options(field: &Field, _: &mut Declaration) {
    // Ignoring this option would open private ports at all addresses.
    let options = field.labels();
    match options.get("com.docker.network.bridge.host_binding_ipv4") {
        Some(address) if address != "0.0.0.0" => field.error(format!(
            "a network has no `host_binding_ipv4`; write the address in `ports`, as in {address:.64}:80:3000"
        )),
        _ => field.ignore(NO_OPTIONS),
    }
}

fn external(field: &Field, declaration: &mut Declaration) {
    declaration.is_external = field.is_mapping() || field.is_true();
    if field.is_mapping() {
        declaration.name = field.mapping().take("name").text();
    }
}

fn name(field: &Field, declaration: &mut Declaration) {
    if declaration.is_external {
        declaration.name = field.text();
    } else {
        field.ignore("a network links stacks only if each of them says `external: true`");
    }
}

fn internal(field: &Field, _: &mut Declaration) {
    if field.is_true() {
        field.ignore("every container with a network reaches the outside");
    }
}

pub(crate) fn attachments(field: &Field, draft: &mut Draft) {
    if field.is_list() {
        draft.network_keys = field.texts();
        return;
    }

    for (key, entry) in field.entries() {
        draft.network_keys.push(key.to_owned());
        entry.mapping().read(ATTACHMENT, draft);
    }
}

/// Puts the containers of a gang on the agent's network, unless the file names another one.
pub(crate) fn default_for_gang(draft: &mut Draft) {
    if draft.job.gang && draft.runtime == Runtime::Docker {
        draft.docker.network.get_or_insert(Network::Host.into());
    }
}

/// Gives a service the names of its external networks.
pub(crate) fn join(draft: &mut Draft, external: &ExternalNetworks) {
    if draft.network_keys.is_empty() && draft.docker.network.is_none() {
        draft.network_keys.push(DEFAULT.to_owned());
    }
    let names: BTreeSet<_> = draft.network_keys.iter().filter_map(|key| external.get(key)).collect();
    draft.service.networks = names.into_iter().cloned().collect();
}

pub(crate) fn mode(field: &Field, draft: &mut Draft) {
    if field.text().is_some_and(|mode| mode.contains(':')) {
        field.error(NO_SIDECARS);
        return;
    }

    let modes: &[(&str, Network)] = match draft.runtime {
        Runtime::Docker => &[
            ("bridge", Network::Bridge),
            ("default", Network::Bridge),
            ("host", Network::Host),
            ("none", Network::None),
        ],
        Runtime::Command => &[("host", Network::Host)],
    };
    draft.docker.network = field.choice(modes).map(i32::from);
}

/// Makes the value an alias of the service, unless no client could ask for it, or it is a template of Swarm.
pub(crate) fn host_name(field: &Field, draft: &mut Draft) {
    let is_label = |label: &str| {
        label.starts_with(|letter: char| letter.is_ascii_alphanumeric())
            && label.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
    };
    if field.text().is_some_and(|name| name.contains("{{")) {
        field.remark("other containers cannot resolve a name with a template; `tasks.SERVICE` has the addresses of the instances");
    }

    let name = field.text().filter(|name| name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label));
    draft.service.aliases.extend(name);
}

pub(crate) fn external_links(field: &Field, draft: &mut Draft) {
    let link = |text: &str| {
        let (service, alias) =
            text.split_once(':').map_or((text, None), |(service, alias)| (service, Some(alias)));
        let (_, name) = service.split_once('/')?;
        Some((alias.unwrap_or(name).to_owned(), service.to_owned()))
    };

    for item in field.items() {
        let Some((alias, service)) = item.parse("STACK/SERVICE or STACK/SERVICE:ALIAS", link) else {
            continue;
        };
        if draft.service.links.insert(alias.clone(), service).is_some() {
            item.error(format!("two links have the name {alias}"));
        }
    }
}

/// Leaves each alias once. Host names ignore the case.
pub(crate) fn finish(service: &mut Service) {
    for alias in &mut service.aliases {
        alias.make_ascii_lowercase();
    }
    service.aliases.retain(|alias| !alias.eq_ignore_ascii_case(&service.name));
    service.aliases.sort();
    service.aliases.dedup();
}

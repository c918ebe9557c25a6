//! The ports of a service. The ranges in `ports` become single ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use mesarch_proto::mesos::v1::container_info::docker_info::Network;
use mesarch_proto::stack::{Port, PortRange};

use crate::container::Runtime;
use crate::field::Field;
use crate::service::Draft;
use crate::table::{self, HARMLESS};

const PORTS_MAX: usize = 512;

type Row = table::Row<Item>;

/// An item of `ports`.
#[derive(Default)]
pub(crate) struct Item {
    target: Range,
    /// The range from 0 to 0 stands for none.
    published: Range,
    is_udp: bool,
    address: String,
    is_host_mode: bool,
}

#[derive(Clone, Copy, Default)]
struct Range {
    first: u16,
    last: u16,
}

pub(crate) const PORT: &[Row] = &[
    Row::ignored("app_protocol", HARMLESS),
    Row::text("host_ip", |field, item| {
        item.address = field.parse("an IP address", ip_address).unwrap_or_default();
    }),
    Row::text("mode", |field, item| {
        item.is_host_mode = field.choice(&[("host", true), ("ingress", false)]) == Some(true);
    }),
    Row::ignored("name", HARMLESS),
    Row::text("protocol", |field, item| item.is_udp = field.parse("tcp or udp", is_udp) == Some(true)),
    Row::text("published", |field, item| item.published = field.parse("a port", range).unwrap_or_default()),
    Row::read("target", |field, item| item.target = field.parse("a port", range).unwrap_or_default()),
];

pub(crate) fn read(field: &Field, draft: &mut Draft) {
    let items: Vec<Item> = field.items().iter().filter_map(item).collect();
    let count: usize = items.iter().map(|item| item.target.count()).sum();
    if count > PORTS_MAX {
        field.error(format!(
            "has {count} ports; the limit is {PORTS_MAX}. With `network_mode: host`, a program needs no `ports`"
        ));
        return;
    }

    draft.service.ports = items.iter().flat_map(Item::ports).collect();
}

/// Some files repeat the items of `ports` here, so only the target of an item counts.
pub(crate) fn expose(field: &Field, draft: &mut Draft) {
    for entry in field.items() {
        let Some(item) = entry.parse("a port such as 3000, 53/udp or 70-79", short_item) else { continue };
        let Range { first, last } = item.target;
        let range = PortRange { first: first.into(), last: last.into(), is_udp: item.is_udp };
        if !draft.service.exposed_ports.contains(&range) {
            draft.service.exposed_ports.push(range);
        }

        if draft.service.exposed_ports.len() > PORTS_MAX {
            field.error(format!("has more than {PORTS_MAX} items; join them to ranges such as 70-79"));
            return;
        }
    }
}

fn item(field: &Field) -> Option<Item> {
    let item = if field.is_mapping() {
        if !field.get("target").is_set() {
            field.get("target").error("this field is required");
        }
        field.read(PORT)
    } else {
        field
            .parse("a port such as 3000, 80:3000, 127.0.0.1:80:3000, 53:53/udp or 70-79:70-79", short_item)?
    };

    if item.published.last != 0 && item.published.count() != item.target.count() {
        if item.target.count() > 1 {
            return field.fail("the two ranges must have the same length");
        }
        field.remark("a range with one target publishes only its first port, which leads to all instances");
    }

    Some(item)
}

fn short_item(text: &str) -> Option<Item> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = numbers.rsplitn(3, ':');
    let target = range(parts.next()?)?;
    let published = range(parts.next().filter(|text| !text.is_empty()).unwrap_or("0"))?;
    let address = parts.next().filter(|text| !text.is_empty()).map_or(Some(String::new()), ip_address)?;
    Some(Item { target, published, is_udp: is_udp(protocol)?, address, is_host_mode: false })
}

fn range(text: &str) -> Option<Range> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = Range { first: first.parse().ok()?, last: last.parse().ok()? };
    (range.first <= range.last && (range.first > 0 || range.last == 0)).then_some(range)
}

fn is_udp(protocol: &str) -> Option<bool> {
    match protocol.to_lowercase().as_str() {
        "tcp" => Some(false),
        "udp" => Some(true),
        _ => None,
    }
}

fn ip_address(text: &str) -> Option<String> {
    let text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    text.parse::<IpAddr>().ok().map(|address| address.to_string())
}

impl Range {
    fn count(self) -> usize {
        usize::from(self.last - self.first) + 1
    }
}

impl Item {
    fn ports(&self) -> impl Iterator<Item = Port> {
        (self.target.first..=self.target.last).map(move |target| {
            let offset = if self.published.last == 0 { 0 } else { target - self.target.first };
            let port = Port {
                target: target.into(),
                published: u32::from(self.published.first) + u32::from(offset),
                is_udp: self.is_udp,
                address: self.address.clone(),
                host: 0,
            };
            // With an address alone, Compose publishes a free port. The forwarders carry only TCP.
            let is_on_agent = if port.published == 0 { !port.address.is_empty() } else { port.is_udp };
            if self.is_host_mode || is_on_agent { on_own_agent(port) } else { port }
        })
    }
}

/// Publishes a port only on the agent of the instance.
fn on_own_agent(port: Port) -> Port {
    let address = if port.address.is_empty() { Ipv4Addr::UNSPECIFIED.to_string() } else { port.address };
    Port { target: port.target, host: port.published, is_udp: port.is_udp, published: 0, address }
}

/// Adapts the ports to the network of the service, and finds those that are published twice.
pub(crate) fn finish(service: &Field, draft: &mut Draft) {
    let field = service.get("ports");
    let has_mode =
        |network: Network| draft.runtime == Runtime::Docker && draft.docker.network == Some(network.into());
    let is_on_host = has_mode(Network::Host);

    if has_mode(Network::None) {
        field.refuse("conflicts with `network_mode: none`; remove one of them");
    }
    if draft.runtime != Runtime::Docker || is_on_host || has_mode(Network::None) {
        service.get("expose").remark("gives a check only on Docker's bridge; use `ports` or `healthcheck`");
    }

    let mut published = BTreeSet::new();
    for mut port in std::mem::take(&mut draft.service.ports) {
        // The program listens on this port itself, so no forwarder can.
        if is_on_host && port.published != 0 && port.published == port.target {
            port = on_own_agent(port);
        }
        if is_on_host && port.published != 0 {
            field.remark("with `network_mode: host`, the program must listen on $PORT0, $PORT1, …");
        }

        let number = port.host.max(port.published);
        if number == 0 || published.insert((number, port.is_udp)) {
            draft.service.ports.push(port);
        } else if !draft.service.ports.iter().any(|earlier| is_repetition(earlier, &port)) {
            field.error(format!("the port {number} is published twice; a port can have only one address"));
        }
    }
}

/// Files often publish a port at `0.0.0.0` and again at `::`.
fn is_repetition(earlier: &Port, port: &Port) -> bool {
    let is_everywhere = |port: &Port| ["", "0.0.0.0", "::"].contains(&port.address.as_str());
    let has_same_address = earlier.address == port.address || (is_everywhere(earlier) && is_everywhere(port));
    has_same_address && *earlier == Port { address: earlier.address.clone(), ..port.clone() }
}

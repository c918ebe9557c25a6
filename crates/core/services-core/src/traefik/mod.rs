//! Turns the labels `traefik.*` of services into the document for Traefik's HTTP provider.
//!
//! Traefik rejects a whole document for one key that it does not know, or one value of the wrong type. A
//! single stack could thus stop the updates of all. Labels are therefore checked against `keys.txt`. One
//! invalid label leaves out all objects of its service, because it may have been the one that protects a
//! route. In that file, `*` is a name, `[]` an index, and braces hold alternatives. The middleware `chain` is
//! left out: Traefik expands nested ones without a limit.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_mesos_api::url::authority;
use mesarch_state::{
    State,
    model::stack::{Port, ServiceSpec, Stack},
};
use serde_json::{Value, json};

use crate::discovery::{Endpoint, ready_instances};

const PREFIX: &str = "traefik.";
const KEYS: &str = include_str!("keys.txt");
/// Keys that concern only Traefik's providers for Docker.
const IGNORED: [&str; 4] = ["docker.", "swarm.", "constraint-label", "tags"];
const NAME_BYTES_MAX: usize = 100;
const VALUE_BYTES_MAX: usize = 8192;
/// Maximum number of labels in a stack. Each request of Traefik reads all of them.
const LABELS_MAX: usize = 1000;
const INDEX_MAX: usize = 15;
/// Stands for the name of the stack in references. No label contains it.
const OWN_STACK: char = '\0';

/// The protocol, the kind and the name of a router, service or middleware.
type ObjectName = [String; 3];

/// The objects that the labels of one service define.
#[derive(Debug, Default)]
pub(crate) struct Config(BTreeMap<ObjectName, Value>);

/// Returns true if the labels of a service add anything to the document.
pub fn has_objects(spec: &ServiceSpec) -> bool {
    !Config::of("", spec).0.is_empty()
}

/// Returns the reason why the labels of a service are left out.
pub(crate) fn warning(service: &str, spec: &ServiceSpec) -> Option<String> {
    let errors = Config::parse(service, &spec.labels, &spec.template.ports, spec.job.is_some()).err()?;
    let more = if errors.len() > 1 { format!(" (and {} more)", errors.len() - 1) } else { String::new() };
    Some(format!("warning: it gets no route in Traefik: {}{more}", errors.first()?))
}

/// The labels for Traefik without their prefix; none if they are turned off.
fn own_labels(labels: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    let is_enable = |key: &str, value: &str, state| {
        key.eq_ignore_ascii_case("enable") && value.eq_ignore_ascii_case(state)
    };
    let own = || labels.iter().filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.as_str())));
    let is_off = own().any(|(key, value)| is_enable(key, value, "false"));
    own().filter(move |(key, value)| {
        !is_off && !is_enable(key, value, "true") && !IGNORED.iter().any(|start| key.starts_with(start))
    })
}

/// Returns true for a key that Prometheus should not get, because its value may hold the hashes of passwords.
pub fn is_label(key: &str) -> bool {
    key.starts_with(PREFIX)
}

fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_'))
}

/// A step in the path of a value.
enum Step {
    Field(String),
    Index(usize),
}

/// Returns the path that a key has according to a line of [`KEYS`]. Traefik ignores the case of fields.
fn path(pattern: &str, key: &str) -> Option<Vec<Step>> {
    let mut parts = key.split('.');
    let mut path = Vec::new();
    for expected in pattern.split('.') {
        let part = parts.next()?;
        let lower = part.to_ascii_lowercase();
        if expected == "*" {
            if !is_name(part) {
                return None;
            }
            path.push(Step::Field(part.to_owned()));
        } else if let Some(field) = expected.strip_suffix("[]") {
            let index = lower.strip_prefix(field)?.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
            path.extend([
                Step::Field(field.to_owned()),
                Step::Index(index.filter(|index| *index <= INDEX_MAX)?),
            ]);
        } else {
            expected.trim_matches(['{', '}']).split(',').find(|field| *field == lower)?;
            path.push(Step::Field(lower));
        }
    }

    if parts.next().is_none() { Some(path) } else { None }
}

/// Converts a value of the type `kind`, or returns the expected form. `None` leaves the key out.
fn value(kind: &str, text: &str) -> Result<Option<Value>, &'static str> {
    let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let switch = || text.to_ascii_lowercase().parse::<bool>().map_err(|_| "true or false");

    // Traefik reads the document as YAML, which forbids some characters. One of these symbols marks its own
    // lists.
    if text.len() > VALUE_BYTES_MAX
        || text.contains(|letter: char| {
            letter.is_control() || "║\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(letter)
        })
    {
        return Err("one line of at most 8 KiB");
    }

    Ok(Some(match kind {
        "number" => json!(text.parse::<i32>().map_err(|_| "a number below 2^31")?),
        "scheme" if !["http", "https", "h2c"].contains(&text) => return Err("http, https or h2c"),
        "switch" => json!(switch()?),
        "section" if text.is_empty() || switch()? => json!({}),
        "section" => return Ok(None),
        "duration" => {
            let digits = ["ms", "s", "m", "h", ""].into_iter().find_map(|unit| text.strip_suffix(unit));
            if digits.is_none_or(|digits| digits.parse::<u16>().is_err()) {
                return Err("a time such as 500ms, 10s or 5m");
            }
            json!(text)
        }
        _ if items().next().is_none() && kind != "text" => return Err("a name or a list"),
        "list" => items().collect(),
        // Traefik builds a middleware again for each reference.
        "references" if items().count() > 16 => return Err("at most 16 names"),
        "references" => items().map(reference).collect(),
        "reference" => json!(reference(text.trim())),
        _ => json!(text),
    }))
}

/// Marks a name that refers to an object of the same stack.
fn reference(name: &str) -> String {
    match name.split_once('@') {
        Some((own, "docker" | "swarm" | "marathon")) => format!("{OWN_STACK}{own}"),
        Some(_) => name.to_owned(),
        None => format!("{OWN_STACK}{name}"),
    }
}

impl Config {
    /// Reads the labels of a service with these ports.
    pub(crate) fn parse(
        service: &str,
        labels: &BTreeMap<String, String>,
        ports: &[Port],
        is_job: bool,
    ) -> Result<Self, Vec<String>> {
        let mut config = Self::default();
        let mut errors = Vec::new();
        for (key, text) in own_labels(labels) {
            if let Err(error) = config.set(key, text) {
                errors.push(format!("{PREFIX}{key:.200}: {error}"));
            }
        }
        errors.extend(config.missing_users());

        let first_port = ports.iter().find(|port| !port.is_udp).and_then(|port| port.target);
        if errors.is_empty() {
            let result = config.complete_routers(service).and_then(|()| config.complete_services(first_port));
            if let Err(error) = result {
                errors.push(error);
            }
        }
        if is_job && config.targets().next().is_some() {
            errors.push("Traefik cannot route to a job".to_owned());
        }

        if errors.is_empty() { Ok(config) } else { Err(errors) }
    }

    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        if key.eq_ignore_ascii_case("enable") {
            return Err("expected true or false".to_owned());
        }

        // The last field alone excludes most lines.
        let last = key.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
        let lines = KEYS.lines().filter(|line| line.contains(&last) || line.contains("* "));
        let mut lines = lines.filter_map(|line| line.split_once(' '));
        let found = lines.find_map(|(pattern, kind)| Some((path(pattern, key)?, kind)));
        let unknown = "unknown or unsupported; use the labels of Traefik 3, or its file provider";
        let Some(([Step::Field(protocol), Step::Field(group), Step::Field(name), inner @ ..], kind)) =
            found.as_ref().map(|(path, kind)| (&path[..], kind))
        else {
            return Err(unknown.to_owned());
        };
        let Some(value) = value(kind, text).map_err(|form| format!("expected {form}"))? else {
            return Ok(());
        };

        let mut node = self.0.entry([protocol, group, name].map(String::clone)).or_default();
        for step in inner {
            node = match step {
                Step::Field(field) => &mut node[field],
                Step::Index(index) => {
                    let mut items = node.as_array().cloned().unwrap_or_default();
                    items.resize(items.len().max(index + 1), json!({ "main": "" }));
                    *node = items.into();
                    &mut node[index]
                }
            };
        }

        // A section keeps the keys inside it.
        if !node.is_object() {
            *node = value;
        }
        Ok(())
    }

    /// Traefik stops all updates until its restart if such a middleware has no users.
    fn missing_users(&self) -> impl Iterator<Item = String> {
        self.0.iter().flat_map(|(name, object)| {
            let lacking = ["basicauth", "digestauth"]
                .into_iter()
                .filter(|kind| object.get(kind).is_some_and(|settings| settings.get("users").is_none()));
            lacking.map(|kind| format!("{PREFIX}{}.{kind}.users: is missing", name.join(".")))
        })
    }

    /// Gives routers without a service the only one, which is named like the stack's service by default.
    fn complete_routers(&mut self, own: &str) -> Result<(), String> {
        let routers: Vec<_> = self.0.keys().filter(|[_, kind, _]| kind == "routers").cloned().collect();
        for name @ [protocol, _, router] in &routers {
            let key = format!("{PREFIX}{protocol}.routers.{router}");
            if self.0[name].get("rule").is_none() {
                return Err(format!("{key}.rule: is missing"));
            }
            if self.0[name].get("service").is_some() {
                continue;
            }

            let services = self.0.keys().filter(|[other, kind, _]| other == protocol && kind == "services");
            let names: Vec<_> = services.map(|[.., name]| name.as_str()).collect();
            let service = match names[..] {
                // Traefik separates the parts of its keys with dots.
                [] => own.replace('.', "-"),
                [only] => only.to_owned(),
                _ => {
                    return Err(format!("{key}.service: is missing, and the labels define several services"));
                }
            };
            self.0.entry(name.clone()).or_default()["service"] = json!(format!("{OWN_STACK}{service}"));
            self.0.entry([protocol.clone(), "services".to_owned(), service]).or_default();
        }
        Ok(())
    }

    fn complete_services(&mut self, first_port: Option<u16>) -> Result<(), String> {
        for ([protocol, _, name], service) in self.0.iter_mut().filter(|([_, kind, _], _)| kind == "services")
        {
            let port = &mut service["loadbalancer"]["server"]["port"];
            let number =
                if port.is_null() { first_port } else { port.as_u64().and_then(|port| port.try_into().ok()) };
            let Some(number) = number.filter(|number| *number > 0) else {
                return Err(format!(
                    "{PREFIX}{protocol}.services.{name}.loadbalancer.server.port: needs a port from 1 to 65535"
                ));
            };
            *port = json!(number);
        }
        Ok(())
    }

    /// The targets of the ports that Traefik's services use.
    pub(crate) fn targets(&self) -> impl Iterator<Item = u16> {
        self.0.values().filter_map(target)
    }

    /// Empty if a label is invalid.
    fn of(service: &str, spec: &ServiceSpec) -> Self {
        Self::parse(service, &spec.labels, &spec.template.ports, spec.job.is_some()).unwrap_or_default()
    }
}

fn target(object: &Value) -> Option<u16> {
    object.pointer("/loadbalancer/server/port")?.as_u64()?.try_into().ok()
}

/// Returns an error if the services of a stack have too many labels.
pub(crate) fn check_count<'a>(
    labels: impl Iterator<Item = &'a BTreeMap<String, String>>,
) -> Result<(), String> {
    match labels.flat_map(own_labels).count() {
        0..=LABELS_MAX => Ok(()),
        count => Err(format!("services: {count} labels for Traefik exceed the limit of {LABELS_MAX}")),
    }
}

/// Returns an error for each name that two services of a stack define. Equal middlewares may repeat.
pub(crate) fn conflicts(services: &BTreeMap<String, Arc<ServiceSpec>>) -> Vec<String> {
    let mut defined = BTreeMap::new();
    let mut errors = Vec::new();
    for (service, spec) in services {
        for (name, object) in Config::of(service, spec).0 {
            match defined.insert(name.clone(), (service, object.clone())) {
                Some((other, known)) if known != object || name[1] != "middlewares" => errors.push(format!(
                    "services.{service:.64}: deploy.labels: {other:.64} defines {PREFIX}{} too",
                    name.join(".")
                )),
                _ => {}
            }
        }
    }
    errors
}

/// Returns the document for these stacks. Each name begins with its stack and `_`.
pub fn document<'a>(state: &State, stacks: impl Iterator<Item = &'a Stack>) -> Value {
    // Traefik ignores an empty document, and would keep the last route for ever.
    let mut document = json!({ "http": { "middlewares": { "mesarch": { "compress": {} } } } });
    for (stack, service) in stacks.flat_map(|stack| stack.services.keys().map(move |name| (stack, name))) {
        let Some(spec) = stack.current_spec(service) else { continue };
        for (name, mut object) in Config::of(service, spec).0 {
            add_servers(&mut object, &name, service, ready_instances(state, stack, service));
            name_stack(&mut object, &stack.name);

            let [protocol, kind, name] = name;
            let node = &mut document[protocol][kind][format!("{}_{name}", stack.name)];
            // A service that is being removed may share the name with its successor.
            if node.is_null() || !stack.is_removing_service(service) {
                *node = object;
            }
        }
    }
    document
}

/// Replaces the port of one of Traefik's services by the addresses of the instances.
fn add_servers<'a>(
    object: &mut Value,
    name: &ObjectName,
    service: &str,
    ready: impl Iterator<Item = Endpoint<'a>>,
) {
    let (Some(target), Some(Value::Object(balancer))) = (target(object), object.get_mut("loadbalancer"))
    else {
        return;
    };
    let server = balancer.remove("server").unwrap_or_default();
    let scheme = server["scheme"].as_str().unwrap_or("http");

    // During a rollout, old instances may have another port.
    let mut old_targets = BTreeMap::new();
    let servers = ready.filter_map(|endpoint| {
        let port = endpoint.host_port(target, false).or_else(|| {
            let old = || Config::of(service, endpoint.spec).0.get(name).and_then(self::target);
            endpoint.host_port((*old_targets.entry(endpoint.instance.revision).or_insert_with(old))?, false)
        })?;
        let address = authority(endpoint.agent.host(), port);
        Some(if name[0] == "tcp" {
            json!({ "address": address })
        } else {
            json!({ "url": format!("{scheme}://{address}") })
        })
    });
    balancer.insert("servers".to_owned(), servers.collect());
}

fn name_stack(value: &mut Value, stack: &str) {
    match value {
        Value::String(text) if text.starts_with(OWN_STACK) => *text = format!("{stack}_{}", &text[1..]),
        Value::Array(items) => {
            for item in items {
                name_stack(item, stack);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                name_stack(field, stack);
            }
        }
        _ => {}
    }
}
